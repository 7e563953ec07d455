"""Measure the intervals that predictions come with, on all published rows.

    python -m rehearsal.calibration.scoring.intervals

writes `prediction/intervals/published.json` in about two CPU minutes, and prints the
table of `docs/accuracy.md`. `fitting.joint` runs it too; `python -m tests.plans` then
writes the reports that show intervals.

A transformer's row is predicted with the parameters that were fitted without its
source, and counts for its regime. Any other row outside the fits counts as its plan is
written. Some of these also count as they would be predicted if less were known: without
the measured step, and with the profile `generic`, as if nobody had measured the device.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.score_files.records import Row, ScoreFile
from rehearsal.calibration.scoring.conformal import Sources, coverage, ends
from rehearsal.calibration.scoring.coverage import pool_of, source_of
from rehearsal.calibration.scoring.folds import left_out_values
from rehearsal.calibration.scoring.predictions import predict
from rehearsal.calibration.scoring.score import row_plan
from rehearsal.calibration.scoring.scores import Comparison, timed_quantity
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.intervals.kinds import (
    WORDS,
    Kind,
    collective_kind,
    is_paced,
    kind_of,
    network_of,
)
from rehearsal.simulator.prediction.intervals.published import FILE, FORMAT, published, widening
from rehearsal.simulator.prediction.intervals.regimes import has_regime, regime_of
from rehearsal.simulator.prediction.step.job import plan_profile, staged
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.process.writing import write_text
from rehearsal.topologies.layers import Values
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_PUBLISHED = Path(__file__).parents[1] / "published"
_PACES = ("device_step", "stage_times")
_GENERAL = "generic"
_LESS_KNOWN = 12  # rows of a file that are predicted as if less were known, at most
_DIGITS = 3  # of an error
_TWICE_AT: Mapping[Kind, Ratio] = {"measured-step": 0.1}
"""Share of a step that waits for messages where its interval is twice as wide.

Chosen so that an interval holds as many steps that send much as such that send little.
"""

Fitted = Mapping[str, frozenset[str]]
Errors = dict[Kind, dict[str, list[float]]]


def fitted_profiles(files: Iterable[ScoreFile]) -> Fitted:
    """Profiles with constants that were fitted on steps, by kind of network."""
    names: dict[str, set[str]] = defaultdict(set)
    for file in files:
        for row in file.rows:
            plan = row_plan(file, row) if row.is_fit else None
            if isinstance(plan, Plan) and not is_paced(plan):
                profile = _profile(plan)
                if profile.is_layered:
                    continue
                names[network_of(plan.build_model())] |= {profile.name, *profile.bases}
    return {network: frozenset(on - {_GENERAL}) for network, on in names.items()}


def measured_errors(files: Sequence[ScoreFile], fitted: Fitted) -> Errors:
    """Errors of rows outside the fits, by kind of prediction and source."""
    errors: Errors = defaultdict(lambda: defaultdict(list))
    with Progress("predicting", sum(len(file.rows) for file in files)) as progress:
        done = 0
        for file in files:
            every = ceil(len(file.rows) / _LESS_KNOWN)
            for number, row in enumerate(file.rows):
                progress.show(done, row.id)
                done += 1
                try:
                    plan = row_plan(file, row)
                except PlanError:
                    continue
                has_variants = number % every == 0
                for kind, error in _row_errors(file, row, plan, fitted, has_variants):
                    errors[kind][source_of(file)].append(error)
    return errors


def _row_errors(
    file: ScoreFile, row: Row, plan: Plan | CollectivePlan, fitted: Fitted, has_variants: bool
) -> Iterator[tuple[Kind, float]]:
    """A row's error under each kind that it counts for."""
    if timed_quantity(file, row) is None:
        return
    is_layered = isinstance(plan, Plan) and _profile(plan).is_layered
    if row.is_fit and not is_layered:
        return
    if isinstance(plan, CollectivePlan):
        yield collective_kind(plan.cluster.nodes), _error(file, row, plan)
        return
    plans = [plan]
    if has_variants and not is_layered:
        plans += (p for p in _less_known(file, row, plan) if not _profile(p).is_layered)
    for each in plans:
        error = _error(file, row, each)
        kinds: set[Kind] = {_kind(each, fitted, left_out_values(file))}
        if each is plan:
            kinds.add("assumed")
        for kind in kinds:
            yield kind, error / _widening(each, kind)


def _widening(plan: Plan | CollectivePlan, kind: Kind) -> Ratio:
    """How many times as wide as without messages the interval of a plan is."""
    twice_at = _TWICE_AT.get(kind)
    if twice_at is None or isinstance(plan, CollectivePlan):
        return 1.0
    return widening(twice_at, simulate(plan, engine="analytical").breakdown)


def _error(file: ScoreFile, row: Row, plan: Plan | CollectivePlan) -> float:
    """Measured ÷ predicted time of a timed row - 1."""
    quantity = timed_quantity(file, row)
    assert quantity is not None
    predicted = predict(plan, has_interval=False, values=left_out_values(file))
    value, measured = predicted.quantity(quantity), row.measured[quantity]
    error = Comparison(quantity=quantity, measured=measured, predicted=value).time_error
    assert error is not None
    return error


def _less_known(file: ScoreFile, row: Row, plan: Plan) -> Iterator[Plan]:
    """A row's plan without a measured step, and on a device that nobody measured."""
    if is_paced(plan):
        plan = _forgotten(file, row)
        yield plan
    if _profile(plan).name != _GENERAL:
        yield _forgotten(file, row, _GENERAL)


def _forgotten(file: ScoreFile, row: Row, profile: str | None = None) -> Plan:
    """A row's plan without a measured step, and with another profile.

    Args:
        file, row: that say it.
        profile: its name; the device's own if left out.
    """
    tables: dict[str, Any] = {k: v for k, v in file.plan.items() if k not in _PACES}
    overrides = {
        key: value
        for key, value in row.overrides.items()
        if key.partition(".")[0] not in _PACES and key != "cluster.profile"
    }
    cluster = tables.get("cluster", {})  # rows may say all of it
    tables["cluster"] = {k: v for k, v in cluster.items() if k != "profile"}
    if profile is not None:
        overrides["cluster.profile"] = profile
    return Plan.from_mapping(tables, overrides)


def _profile(plan: Plan) -> Profile:
    return plan_profile(plan, plan.build_cluster())


def _kind(plan: Plan, fitted: Fitted, values: Values | None) -> Kind:
    cluster = plan.build_cluster()
    profile = plan_profile(plan, cluster, values)
    if has_regime(plan, profile):
        return regime_of(staged(plan, profile))
    return kind_of(plan, plan.build_model(), cluster, profile, fitted)


def stored_text(errors: Errors, fitted: Fitted) -> str:
    """Intervals and the errors that they are made of, as JSON with a line a source."""
    rounded = {
        kind: {
            source: sorted(round(error, _DIGITS) for error in own)
            for source, own in sorted(sources.items())
        }
        for kind, sources in errors.items()
    }
    content = {
        "format": FORMAT,
        "fitted": {network: sorted(on) for network, on in sorted(fitted.items())},
        "kinds": {kind: _kind_table(kind, rounded) for kind in WORDS if kind in errors},
    }
    return _lines(content) + "\n"


def _kind_table(kind: Kind, errors: Mapping[Kind, Sources]) -> dict[str, Any]:
    rounded, pool = errors[kind], pool_of(kind, errors)
    low, high = ends(rounded, pool)
    return {
        "low": round(low, _DIGITS),
        "high": round(high, _DIGITS),
        **({"twice_at": _TWICE_AT[kind]} if kind in _TWICE_AT else {}),
        "covered": round(coverage(rounded, pool), _DIGITS),
        "errors": rounded,
    }


def _lines(value: object, indent: str = "") -> str:
    """JSON with a line for everything that is no table."""
    if not isinstance(value, dict):
        return json.dumps(value)
    deeper = f"{indent} "
    entries = (f"{deeper}{json.dumps(key)}: {_lines(each, deeper)}" for key, each in value.items())
    return "{\n" + ",\n".join(entries) + f"\n{indent}}}"


def table_text() -> str:
    """Table of the stored intervals for `docs/accuracy.md`."""
    stored = published()
    lines = [
        "| kind | predictions of | interval | rows | sources | inside |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for kind, given in stored.intervals.items():
        errors = stored.errors[kind]
        rows = sum(map(len, errors.values()))
        ends = f"{100 * given.low:+.0f} … {100 * given.high:+.0f} %"
        if kind in stored.twice_at:
            exposed = f"{100 * stored.twice_at[kind]:.0f} % exposed communication"
            ends += f", twice as wide at {exposed}"
        share = f"{100 * stored.covered[kind]:.0f} %"
        cells = (f"`{kind}`", WORDS[kind], ends, str(rows), str(len(errors)), share)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Write the file, and print the table of `docs/accuracy.md`."""
    files = [file for file in read_score_files([_PUBLISHED]) if not file.composed]
    fitted = fitted_profiles(files)
    write_text(FILE, stored_text(measured_errors(files, fitted), fitted))
    published.cache_clear()
    sys.stdout.write(table_text())


if __name__ == "__main__":
    main()
