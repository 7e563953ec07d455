"""Give a predicted step the factors that a profile's parameters leave of its runs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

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


def with_job_factor(result: Prediction) -> Prediction:
    """Return a prediction with the factors of its profile's runs."""
    plan = get_resolved_plan(result)
    runs = [each for each in weigh_runs(plan) if each.run.factor != 1]
    return _stretch(result, apply_factors(result.breakdown, plan, runs)) if runs else result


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
