"""The figures of one plan that a sweep keeps."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.utilization import model_flop
from rehearsal.simulator.prediction.sweeping.points import Measures
from rehearsal.topologies.units import Ratio

_MOST_ROUTED = 128  # GPUs on a graph up to which the full simulation is about as quick


class Estimate(NamedTuple):
    """On a large graph `estimate_step`; the event engine wherever that has no answer.

    Fields:
        correction: factor on the times of an estimate [1].
        max_overlap: see `estimate_step` [1].
    """

    correction: Ratio = 1.0
    max_overlap: Ratio = 0.05

    def of(self, plan: Plan) -> Measures | None:
        """The estimate of a plan with micro-batches, if there is one."""
        if not plan.cluster.has_graph or plan.world_size <= _MOST_ROUTED:
            return None
        from rehearsal.simulator.prediction.results.estimated_step import estimate_step  # noqa: PLC0415 - NumPy

        result = estimate_step(plan, self.max_overlap)
        if result is None:
            return None
        return replace(measures_of(result).slowed(self.correction), is_estimate=True)


Method = Engine | Estimate


def measured(plan: Plan, method: Method) -> Measures:
    """Figures that a method predicts for a plan with micro-batches."""
    if isinstance(method, Estimate):
        return method.of(plan) or measures_of(predict(plan))
    return measures_of(predict(plan, engine=method))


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
