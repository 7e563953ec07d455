"""Name the one measurement that best settles the order of two offers, as a vendor's command.

Only the unknowns that the offers do not share can change their order. The measurement is the one
that covers the largest part of these, on either offer.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.learn_command import UNSAVED
from rehearsal.simulator.analyses.offers.offer import Offer
from rehearsal.simulator.analyses.plan_lists import name_plan_file
from rehearsal.simulator.analyses.point_columns import get_cost_interval
from rehearsal.simulator.analyses.point_unknowns import rank_point
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.libraries.registry import LIBRARIES, USUAL_LIBRARIES
from rehearsal.simulator.planning.sections.short_keys import expand_key
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.intervals.formula import Shift, subtract
from rehearsal.simulator.prediction.intervals.table import get_command
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect

_EXPORTS = "rehearsal.simulator.interop.exporting"  # a higher layer, so it is loaded by name
_WHOLE_JOB_METHODS = ("run", "trusted-run", "log")
_HARDWARE_METHODS = ("links", "machine")


class _Measurement(NamedTuple):
    """What to measure on one of the two offers, by its index; `command` is empty for the job."""

    side: int
    measure: str
    command: str = ""


_ONE_RANK = "one rank of the job on one GPU"
_WHOLE_JOB = "a few steps of the job on all its nodes"
_NUM_STEPS = 30  # three lines of a log that has one for every ten steps


def advise_on_close_call(winner: Offer, rival: Offer, *, is_about_cost: bool) -> Finding | None:
    """Return the next step that settles an open order; None if no vendor can measure its doubt."""
    offers = winner, rival
    shares = _share_doubt(offers, is_about_cost=is_about_cost)
    if not shares:
        return None
    measurement = max(shares, key=shares.__getitem__)
    offer = offers[measurement.side]
    measure, command = _write_command(offer, measurement)
    return Finding(
        "next step",
        f"to settle {winner.name} against {rival.name}, have the vendor of {offer.name} measure"
        f" {measure}",
        figures={"share_of_variance": shares[measurement]},
        command=command,
    )


def _share_doubt(offers: Sequence[Offer], *, is_about_cost: bool) -> dict[_Measurement, float]:
    """Return each measurement's share of the variance with which the second offer may win."""
    shifts = [_list_shifts(offer, is_about_cost=is_about_cost) for offer in offers]
    effects = [_list_effects(offer) for offer in offers]
    variances: dict[_Measurement, float] = defaultdict(float)
    total = 0.0
    for difference in subtract(*shifts):
        variance = difference.ends[1] ** 2
        total += variance
        side = max((0, 1), key=lambda index: _measure_size(shifts[index], difference))
        effect = effects[side].get(difference.name)
        if variance and effect and (measurement := _select_measurement(side, effect)):
            variances[measurement] += variance
    return {measurement: variance / total for measurement, variance in variances.items()}


def _list_shifts(offer: Offer, *, is_about_cost: bool) -> Sequence[Shift]:
    assert offer.point.measures
    interval = get_cost_interval(offer.point) if is_about_cost else None
    is_fixed = interval is not None and interval[0] == interval[1]  # by its reservation
    return () if is_fixed else offer.point.measures.whole_uncertainty.shifts


def _list_effects(offer: Offer) -> dict[str, UnknownEffect]:
    ranking = rank_point(offer.point)
    return {effect.name: effect for effect in ranking.effects} if ranking else {}


def _measure_size(shifts: Sequence[Shift], other: Shift) -> float:
    """Return how far the same instance of an unknown moves one offer's time."""
    same = (each for each in shifts if (each.name, each.instance) == (other.name, other.instance))
    return sum(high - low for low, high in (each.ends for each in same))


def _select_measurement(side: int, effect: UnknownEffect) -> _Measurement | None:
    def has_method(*methods: str) -> bool:
        return effect.command.startswith(tuple(map(get_command, methods)))

    if has_method("one-rank"):
        return _Measurement(side, _ONE_RANK)
    if has_method(*_WHOLE_JOB_METHODS):
        return _Measurement(side, _WHOLE_JOB)
    if has_method(*_HARDWARE_METHODS):
        return _Measurement(side, effect.measure, effect.command)
    return None


def _write_command(offer: Offer, measurement: _Measurement) -> tuple[str, str]:
    """Return what to measure and how; on Rehearsal's own backend if no export succeeds."""
    # A page lists a plan without a file under this name.
    path = name_plan_file(offer.name) if offer.origin.path == UNSAVED.path else offer.origin.path
    if measurement.command:
        # The files that vendors send back end up in one folder.
        out = shlex.quote(f"measured-{Path(path).stem}.toml")
        return measurement.measure, f"{measurement.command} --out {out}"
    words = [shlex.quote(path), format_set_options(offer.origin.overrides)]
    job = " ".join(filter(None, words))
    if measurement.measure == _ONE_RANK:
        export = import_module(f"{_EXPORTS}.one_rank").export_one_rank
        for target in _iter_targets(offer, export):
            script = "--one-rank > one-rank.sh && bash one-rank.sh"
            return _ONE_RANK, f"simulate export {job}{target} {script}"
    export = partial(import_module(_EXPORTS).export_plan, slurm=True)
    for target in _iter_targets(offer, export):
        short_job = f"{shlex.quote(path)} {format_set_options(_shorten(offer.origin.overrides))}"
        measure = f"{_WHOLE_JOB}; the script's header says what to set before `sbatch`"
        return measure, f"simulate export {short_job}{target} --slurm > short-job.sh"
    return f"{_WHOLE_JOB}, under torchrun or srun", f"simulate run {job} --device cuda"


def _shorten(overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return overrides with a few steps in place of the plan's run, which an export launches."""
    kept = {
        key: value for key, value in overrides.items() if not expand_key(key).startswith("run.")
    }
    return kept | {"run": None, "run.steps": _NUM_STEPS}


def _iter_targets(offer: Offer, export: Callable[..., str]) -> Iterator[str]:
    """Yield the options that select a library for which an export succeeds."""
    assert offer.point.plan
    own = offer.point.plan.training.library
    libraries = [own] if own else USUAL_LIBRARIES
    formats = [name for library in libraries for name in LIBRARIES[library].export_formats]
    targets = [None, *formats] if own else [*formats]
    for target in targets:
        try:
            export(offer.point.plan, target)
        except PlanError:
            continue
        yield f" --to {target}" if target else ""
