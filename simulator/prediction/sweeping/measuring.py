"""The figures of one plan that a sweep keeps."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.utilization import model_flop
from rehearsal.simulator.prediction.sweeping.points import Measures
from rehearsal.topologies.units import Ratio


class Estimate(NamedTuple):
    """`estimate_step` with a factor on its times, or else the event engine."""

    correction: Ratio


Method = Engine | Estimate


def measured(plan: Plan, method: Method) -> Measures:
    """Figures that a method predicts for a plan with micro-batches."""
    if not isinstance(method, Estimate):
        return measures_of(predict(plan, engine=method))
    from rehearsal.simulator.prediction.results.estimated_step import estimate_step  # noqa: PLC0415 - NumPy

    if estimate := estimate_step(plan):
        return measures_of(estimate).slowed(method.correction)
    return measures_of(predict(plan))


def measures_of(result: Prediction) -> Measures:
    """Figures of a prediction."""
    has_tokens = result.job.model.tokens_per_sample > 1
    return Measures(
        devices=result.world_size,
        step_time_s=result.step_time_s,
        interval_s=result.interval_s,
        samples_per_s=result.samples_per_s,
        tokens_per_s=result.tokens_per_s if has_tokens else None,
        sample_flop=model_flop(result.job) / result.job.plan.batch.global_,
        mfu=result.mfu,
        breakdown=result.breakdown,
        memory_peak_bytes=result.memory_peak_bytes,
        memory_capacity_bytes=result.memory_device.memory,
    )
