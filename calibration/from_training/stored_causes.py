"""Store the causes of slow or fast runs in their profile, so that predictions stay among them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import ceil
from statistics import geometric_mean
from typing import Any

from rehearsal.calibration.from_training.cause_sizes import Solution, is_changed
from rehearsal.calibration.from_training.causes import NETWORK, SLOW_NODE, round_size
from rehearsal.calibration.from_training.explanations import explain_runs, is_far_off
from rehearsal.calibration.from_training.measured_times import MeasuredTimes, predict_run
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.prediction.intervals.cause_times import time_under_cause
from rehearsal.simulator.profiles.calibration_record import SettingValue, StoredCause
from rehearsal.units import Ratio

_SLOWDOWNS = "cluster.slowdowns."
_MISFIT_STEPS = 1000  # it is rounded up, so that each run stays within it


def list_stored_causes(
    before: Sequence[MeasuredTimes], after: Sequence[MeasuredTimes], slowdowns: Mapping[str, Ratio]
) -> list[StoredCause]:
    """Return the causes that a report lists.

    Args:
        before, after: The runs without and with the fitted parameters.
        slowdowns: Those parameters, as the keys of `[cluster.slowdowns]`.
    """
    timed = [run for run in before if run.record.is_whole_step]
    has_rl = any(run.plan.source.rollout for run in before)
    if has_rl or not any(is_far_off(run.measured[0], run.predict()[0]) for run in timed):
        return []
    undone = {f"site.{key}": 1 / value for key, value in slowdowns.items()}
    _, solutions = explain_runs(before)
    return [_with_misfit(_store(each, before, undone), after) for each in solutions]


def _store(
    solution: Solution, runs: Sequence[MeasuredTimes], undone: Mapping[str, Ratio]
) -> StoredCause:
    changes = solution.at_size().changes
    factors = dict(undone)
    for name, factor in _iter_factors(solution, changes):
        factors[name] = factor * factors.get(name, 1.0)
    rounded = {name: round_size(factor) for name, factor in factors.items()}
    cause = StoredCause(
        name=solution.cause.name,
        factors={name: factor for name, factor in rounded.items() if factor != 1},
        read_rate=changes.get("cluster.read_rate"),
    )
    if solution.cause.name == NETWORK:
        network = vary_plan(solution.reference.plan, changes).built_cluster.network
        return cause.with_derived(bus_bandwidth=network.bus_bandwidth)
    if setting := solution.cause.setting:
        values = setting.variant.changes.items()
        return cause.with_derived(settings={k: v for k, v in values if isinstance(v, SettingValue)})
    pairs = zip(runs, solution.times, strict=True)
    spared = [run.plan.world_size for run, times in pairs if not is_changed(run, times)]
    if solution.cause.may_skip_runs and spared:
        return cause.with_derived(min_gpus=max(spared) + 1)
    return cause


def _with_misfit(cause: StoredCause, runs: Sequence[MeasuredTimes]) -> StoredCause:
    """Add how far a cause is from the runs, because of noise and of timing their ops again."""
    ratios = []
    for run in runs:
        if not run.record.is_whole_step or run.plan.world_size < cause.min_gpus:
            continue
        with suppress(RehearsalError):  # this run cannot have that setting
            result = run.prediction
            if cause.settings:
                result = predict_run(vary_plan(run.plan, cause.settings))
            ratios.append(run.record.step_time_s / time_under_cause(result, cause))
    if not ratios:
        return cause
    scale = round_size(geometric_mean(ratios))
    misfit = max(max(ratios) / scale, scale / min(ratios))
    return cause.with_derived(scale=scale, misfit=ceil(_MISFIT_STEPS * misfit) / _MISFIT_STEPS)


def _iter_factors(solution: Solution, changes: Mapping[str, Any]) -> Iterator[tuple[str, Ratio]]:
    """Yield each parameter that a cause changes, with the factor on its time."""
    stated = dict(solution.reference.plan.cluster.slowdowns or ())
    for key, value in changes.items():
        if key.startswith(_SLOWDOWNS):
            name = key.removeprefix(_SLOWDOWNS)
            yield f"site.{name}", value / stated.get(name, 1.0)
    if solution.cause.name == SLOW_NODE:  # a synchronous step waits for it
        yield "site.compute", solution.size
        yield "site.host", solution.size
