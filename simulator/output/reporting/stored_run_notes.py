"""Warnings on what a profile holds but cannot use: runs, and edits of its fitted values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import isclose
from pathlib import Path

from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.outdated_fit import refit_if_outdated
from rehearsal.simulator.prediction.stored_plans import (
    describe_plan,
    may_be_plan_of,
    parse_values,
    select_reading,
)
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.older_formats import upgrade_profile
from rehearsal.simulator.profiles.profile_digest import compute_digest, read_profile_text
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.units import Ratio, format_quantity

_SAME_FACTOR: Ratio = 0.03


def iter_stored_run_warnings(plans: Sequence[Plan]) -> Iterator[str]:
    """Yield the warnings on the runs of each profile that some plans use."""
    names = [plan.cluster.profile or load_device(plan.cluster.device).profile for plan in plans]
    for path in filter(is_toml_path, dict.fromkeys(names)):
        stored = load_profile(path).calibration
        if stored is None:
            continue
        refit = refit_if_outdated(path, stored)
        name = Path(path).name
        if refit.problem:
            yield f"the runs of {name} cannot be predicted, but are kept: {refit.problem}"
            continue
        if lost_edits := describe_lost_edits(path):
            yield lost_edits
        current = (refit.profile and refit.profile.calibration) or stored
        runs = [*current.runs, *current.rl_runs]
        if skipped := [run for run in runs if run.skip_reason]:
            yield _describe_skipped(skipped, name)
        own_plans = [plan for plan, each in zip(plans, names, strict=True) if each == path]
        for run in runs:
            yield from _describe_open_keys(run, own_plans, name)


def describe_lost_edits(path: str) -> str:
    """Say that a new fit replaces a profile's fitted values, if the user may have edited any."""
    if not is_toml_path(path):
        return ""
    text = read_profile_text(path)
    tables = parse_toml_cached(text)
    if "calibration" not in tables:
        return describe_lost_edits(tables.get("base", ""))
    name = Path(path).name
    digest = tables["calibration"].get("digest")
    if digest is None:
        # Such a file cannot show whether it was edited.
        stated = upgrade_profile(tables).get("parameters", {})
        if all(stated.get(key) == value for key, value in tables.get("parameters", {}).items()):
            return ""
        return (
            f"{name} has an earlier format, so a new fit replaces the fitted values in its"
            " [parameters], even if you edited them; state your own there after `calibrate` has"
            " rewritten the file"
        )
    if digest in {"", compute_digest(text)}:
        return ""
    without_stated = {key: value for key, value in tables.items() if key != "parameters"}
    if digest == compute_digest(to_toml(without_stated)):
        return ""
    return (
        f"{name} has changed since its fit, so a new fit replaces the fitted values in its"
        " [calibration], even if you edited them; state your own in [parameters]"
    )


def _describe_skipped(runs: Sequence[StoredMeasurement], name: str) -> str:
    first = runs[0]
    time = format_quantity(first.step_time_s, "s")
    others = f" and {len(runs) - 1} more" if runs[1:] else ""
    return f"{name} keeps a run of {time}{others} that cannot be predicted: {first.skip_reason}"


def _describe_open_keys(run: StoredMeasurement, plans: Sequence[Plan], name: str) -> list[str]:
    """Warn where two jobs get one run's time, so that comparing them would show no difference."""
    for plan in plans if run.other_readings else ():
        reading = select_reading(plan, run)
        is_same = isclose(reading.factor, run.factor, rel_tol=_SAME_FACTOR)
        if not is_same and may_be_plan_of(describe_plan(plan), run):
            keys = sorted(parse_values(reading.plan).keys() ^ parse_values(run.plan).keys())
            finding = f"{name} does not record whether its run stated {' and '.join(keys)}"
            return [f"{finding}, so both plans get its time; `calibrate --from-run` settles that"]
    return []
