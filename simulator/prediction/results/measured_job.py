"""Give a predicted step the factor that a profile's runs have measured for its job."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import astuple, replace
from typing import TYPE_CHECKING

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.job_factors import (
    LARGE_FACTOR,
    find_job_factor,
    list_measured_hardware,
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
from rehearsal.units import Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.record import WorkersRecord


def with_job_factor(
    result: Prediction, predict: Callable[[ResolvedPlan], Prediction | None]
) -> Prediction:
    """Return a prediction with its job's factor.

    The cause of a very slow run may be the very link, straggler or data loader that a what-if makes
    slower. Such a change therefore adds only the time that the factor does not already cover.

    Args:
        predict: Predicts another plan in the same way as `result`, without a factor.
    """
    plan = get_resolved_plan(result)
    factor = find_job_factor(plan)
    if factor > LARGE_FACTOR and (hardware := list_measured_hardware(plan)):
        with suppress(RehearsalError):  # such as a graph that has too few hosts for this size
            as_measured = predict(
                resolve_plan(plan.source.replace(hardware), plan.explicit_profile)
            )
            if as_measured and as_measured.step_time_s < result.step_time_s:
                factor = max(factor * as_measured.step_time_s / result.step_time_s, 1.0)
    return result if factor == 1 else _stretch(result, factor)


def _stretch(result: Prediction, factor: Ratio) -> Prediction:
    """Return a prediction whose step and all its parts take `factor` times as long."""
    known = {
        "job_factor": factor,
        "step_time_s": factor * result.step_time_s,
        "samples_per_s": result.samples_per_s / factor,
        "tokens_per_s": result.tokens_per_s / factor,
        "rollout": result.rollout and _stretch_phases(result.rollout, factor),
        "run": result.run and _stretch_workers(result.run, factor),
    }
    getters = forward_fields(Prediction, lambda: result) | {
        "mfu": lambda _: result.mfu / factor,
        "hfu": lambda _: result.hfu / factor,
        "breakdown": lambda _: Breakdown(*(factor * time for time in astuple(result.breakdown))),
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
