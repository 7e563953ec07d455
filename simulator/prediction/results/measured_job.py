"""Give a predicted step the factors that a profile's parameters leave of its runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import astuple, replace
from math import log
from typing import TYPE_CHECKING

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.cause_times import list_causes, time_under_cause
from rehearsal.simulator.prediction.job_factors import (
    LARGE_FACTOR,
    WeightedRun,
    apply_factors,
    list_measured_hardware,
    weigh_runs,
)
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.lazy_fields import forward_fields
from rehearsal.simulator.prediction.results.prediction import (
    LazyPrediction,
    Prediction,
    RolloutPrediction,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.units import Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.record import WorkersRecord

_NOISE: Ratio = 1.05  # between repeats of a run, and so of the size of its causes
_MAX_SHARE: Ratio = 3.0  # of the time that the factors add, so that the fitted parameters stand


def with_job_factor(
    result: Prediction, predict: Callable[[ResolvedPlan], Prediction | None]
) -> Prediction:
    """Return a prediction with the factors of its profile's runs.

    The cause of a very slow run may be the very link, straggler or data loader that a what-if makes
    slower. Such a change therefore adds only the time that the factors do not already cover.

    Args:
        predict: Predicts another plan in the same way as `result`, without a factor.
    """
    plan = get_resolved_plan(result)
    runs = [each for each in weigh_runs(plan) if each.run.factor != 1]
    if not runs:
        return result
    stretched = _stretch_parts(result, runs)
    nearest = runs[0].run
    if nearest.factor > LARGE_FACTOR and (hardware := list_measured_hardware(plan, nearest)):
        with suppress(RehearsalError):  # such as a graph that has too few hosts for this size
            measured_plan = resolve_plan(plan.source.replace(hardware), plan.explicit_profile)
            as_measured = predict(measured_plan)
            if as_measured and as_measured.step_time_s < result.step_time_s:
                total = min(_stretch_parts(as_measured, runs).total, stretched.total)
                stretched = _interpolate(result.breakdown, stretched, total)
    return _stretch(result, stretched)


def _stretch_parts(result: Prediction, runs: Sequence[WeightedRun]) -> Breakdown:
    """Return the parts of a step with the factors of some runs, within what their causes give.

    A factor knows nothing of overlap, whereas slower kernels hide more of a job's communication.
    """
    plan = get_resolved_plan(result)
    stretched = apply_factors(result.breakdown, plan, runs)
    if plan.cluster.read_rate:  # a loader hides the factors, and most causes
        return stretched
    ratio = _compare_nearest_cause(result, stretched.total)
    if ratio == 1:
        return stretched
    similarity = max(each.similarity for each in runs)
    return _interpolate(result.breakdown, stretched, stretched.total * ratio**similarity)


def _compare_nearest_cause(result: Prediction, time: Seconds) -> Ratio:
    """Return the factor that takes a time to the range of a step's times under the causes."""
    ratios = []
    for cause in list_causes(get_resolved_plan(result)):
        if cause.settings:  # it changes the ops, so it would take another prediction
            continue
        ratio = time_under_cause(result, cause) / time
        slack = max(cause.misfit, _NOISE)
        ratios += [ratio / slack, ratio * slack]
        if min(ratios) <= 1 <= max(ratios):
            return 1.0
    return min(ratios, key=lambda ratio: abs(log(ratio)), default=1.0)


def _interpolate(plain: Breakdown, stretched: Breakdown, total: Seconds) -> Breakdown:
    """Return parts that are stretched more or less, to come as near to a total as they may."""
    added_time = stretched.total - plain.total
    if not added_time:
        return stretched
    share = min(max((total - plain.total) / added_time, 0.0), _MAX_SHARE)
    pairs = zip(astuple(plain), astuple(stretched), strict=True)
    return Breakdown(*(max(old + share * (new - old), 0.0) for old, new in pairs))


def _stretch(result: Prediction, breakdown: Breakdown) -> Prediction:
    """Return a prediction whose step has these parts."""
    factor = breakdown.total / result.breakdown.total
    known = {
        "job_factor": factor,
        "breakdown": breakdown,
        "step_time_s": factor * result.step_time_s,
        "samples_per_s": result.samples_per_s / factor,
        "tokens_per_s": result.tokens_per_s / factor,
        "rollout": result.rollout and _stretch_phases(result.rollout, factor),
        "run": result.run and _stretch_workers(result.run, factor),
    }
    getters = forward_fields(Prediction, lambda: result) | {
        "mfu": lambda _: result.mfu / factor,
        "hfu": lambda _: result.hfu / factor,
        "gpu_types": lambda _: tuple(
            gpus._replace(idle_s=factor * gpus.idle_s) for gpus in result.gpu_types
        ),
    }
    return LazyPrediction.from_getters(known, getters)


def _stretch_phases(record: RolloutPrediction, factor: Ratio) -> RolloutPrediction:
    phases = Phases(*(factor * time for time in record.phases))
    return replace(record, phases=phases, outcome=record.outcome.stretch(factor))


def _stretch_workers(record: WorkersRecord, factor: Ratio) -> WorkersRecord:
    return replace(
        record,
        step_time_s=factor * record.step_time_s,
        updates_per_s=record.updates_per_s / factor,
        worker_rates=tuple(rates.stretch(factor) for rates in record.worker_rates),
    )
