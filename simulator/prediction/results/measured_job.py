"""Give a predicted step the factors that a profile's parameters leave of its runs."""

from __future__ import annotations

from dataclasses import astuple, replace
from math import log
from typing import TYPE_CHECKING

from rehearsal.simulator.prediction.intervals.cause_times import list_causes, time_under_cause
from rehearsal.simulator.prediction.job_factors import apply_factors, weigh_runs
from rehearsal.simulator.prediction.results.lazy_fields import forward_fields
from rehearsal.simulator.prediction.results.prediction import (
    LazyPrediction,
    Prediction,
    RolloutPrediction,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.units import Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.record import WorkersRecord

_NOISE: Ratio = 1.05  # between repeats of a run, and so of the size of its causes
_MAX_SHARE: Ratio = 3.0  # of the time that the factors add, so that the fitted parameters stand


def with_job_factor(result: Prediction) -> Prediction:
    """Return a prediction with the factors of its profile's runs."""
    plan = get_resolved_plan(result)
    runs = [each for each in weigh_runs(plan) if each.run.factor != 1]
    if not runs:
        return result
    stretched = apply_factors(result.breakdown, plan, runs)
    if plan.cluster.read_rate is None:  # a loader hides the factor, and most causes
        similarity = max(each.similarity for each in runs)
        stretched = _keep_among_causes(result, stretched, similarity)
    return _stretch(result, stretched)


def _keep_among_causes(result: Prediction, stretched: Breakdown, similarity: Ratio) -> Breakdown:
    """Stretch a step more or less, if no cause of the runs' times would give it this time.

    A factor knows nothing of overlap, whereas slower kernels hide more of a job's communication.
    """
    total = stretched.total
    ratios = []
    for cause in list_causes(get_resolved_plan(result)):
        if cause.settings:  # it changes the ops, so it would take another prediction
            continue
        ratio = time_under_cause(result, cause) / total
        slack = max(cause.misfit, _NOISE)
        ratios += [ratio / slack, ratio * slack]
        if min(ratios) <= 1 <= max(ratios):
            return stretched
    added_time = total - result.step_time_s
    if not (ratios and added_time):
        return stretched
    target = total * min(ratios, key=lambda ratio: abs(log(ratio))) ** similarity
    share = min(max((target - result.step_time_s) / added_time, 0.0), _MAX_SHARE)
    pairs = zip(astuple(result.breakdown), astuple(stretched), strict=True)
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
