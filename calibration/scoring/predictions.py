"""What is compared with a measurement: one plan's predicted quantities, and no more.

The analytical engine is asked for the step time alone. That is the step time of
`simulate(plan, engine="analytical")`, without the spans and the report around it.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.simulator.api import Result, simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.defaults import offloaded_if_needed
from rehearsal.simulator.prediction.intervals.published import Interval, step_interval
from rehearsal.simulator.prediction.memory.fit import Fit, fit
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.results.reading import reading_wait
from rehearsal.simulator.prediction.results.utilization import (
    hardware_flop,
    model_flop,
    model_flop_utilization,
    peak_flop_rate,
)
from rehearsal.simulator.prediction.step.job import ScheduledPlan, plan_profile, staged
from rehearsal.simulator.prediction.step.steady import analytical_step_time
from rehearsal.topologies.layers import Values
from rehearsal.topologies.units import Bytes, Count, Flop, Ratio, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """Of one plan.

    Fields:
        step_time_s: of one optimizer step [s].
        ideal_time_s: of its FLOP, recomputation included, at peak [s].
        model_flop: of a step, recomputation apart [FLOP].
        samples, tokens: of a step, over all replicas [1].
        devices: that take part [1].
        mfu: model FLOP/s over peak [1].
        memory_peak_bytes: on the fullest device, with context and libraries [B].
        memory_allocated_bytes, memory_reserved_bytes: as torch reports them [B].
        staleness_mean: updates by which gradients come late [1].
        fits: whether the peak is no more than the device has.
        verdict: the same, given the peak's 90 % interval.
        interval: of the measured time; None if nobody asks.
    """

    step_time_s: Seconds
    ideal_time_s: Seconds
    model_flop: Flop
    samples: int
    tokens: int
    devices: int
    mfu: Ratio
    memory_peak_bytes: Bytes
    memory_allocated_bytes: Bytes
    memory_reserved_bytes: Bytes
    staleness_mean: Count
    fits: bool
    verdict: Fit
    interval: Interval | None

    @property
    def quantities(self) -> tuple[str, ...]:
        """What can be asked for; a speedup takes two predictions."""
        return tuple(name for name in QUANTITIES if name != "collective_time_s")

    def quantity(self, name: str, step_time: Seconds | None = None) -> float:
        """Quantity that a score file calls `name`, in SI units.

        Args:
            name: one of `quantities`, but for a speedup.
            step_time: to work it out from; the predicted one if left out.
        """
        time = self.step_time_s if step_time is None else step_time
        values = {
            "step_time_s": time,
            "samples_per_s": self.samples / time,
            "tokens_per_s": self.tokens / time,
            "tokens_per_s_per_device": self.tokens / time / self.devices,
            "flop_per_s": self.model_flop / time,
            "mfu": self.mfu * self.step_time_s / time,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_allocated_bytes": self.memory_allocated_bytes,
            "memory_reserved_bytes": self.memory_reserved_bytes,
            "staleness_mean": self.staleness_mean,
        }
        return values[name]


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectivePrediction:
    """Of one plan of a collective.

    Fields:
        collective_time_s: of all its parts [s].
        interval: of the measured time; None if nobody asks.
        fits: that it runs; nothing is said about memory.
    """

    collective_time_s: Seconds
    interval: Interval | None
    fits: bool = True

    @property
    def quantities(self) -> tuple[str, ...]:
        """What can be asked for."""
        return ("collective_time_s",)

    def quantity(self, name: str) -> float:
        """Quantity that a score file calls `name`, in SI units."""
        return {"collective_time_s": self.collective_time_s}[name]


def predict(
    plan: Plan | CollectivePlan,
    engine: Engine = "analytical",
    *,
    has_interval: bool = True,
    values: Values | None = None,
) -> Prediction | CollectivePrediction:
    """Prediction of a plan of either kind; see `predict_training`.

    Raises:
        DeadlockError: the schedule cannot run.
    """
    if isinstance(plan, CollectivePlan):
        result = predict_collective(plan)
        return CollectivePrediction(
            collective_time_s=result.time_s, interval=result.interval if has_interval else None
        )
    return predict_training(plan, engine, has_interval=has_interval, values=values)


def predict_training(
    plan: Plan,
    engine: Engine = "analytical",
    *,
    has_interval: bool = True,
    values: Values | None = None,
) -> Prediction:
    """Prediction of the training plan `plan`.

    Args:
        plan: to predict.
        engine: that predicts.
        has_interval: whether the stored intervals are asked, which are measured with
            predictions that do without.
        values: of the software and site parameters, in place of the plan's own.

    Raises:
        DeadlockError: the schedule cannot run.
    """
    plan = offloaded_if_needed(plan)
    staleness = 0.0
    job: ScheduledPlan
    result: Result | None = None
    profile = None
    if values and not plan.is_run:
        profile = plan_profile(plan, plan.build_cluster(), values)
    if engine == "analytical" and not plan.is_run:
        job = staged(plan, profile)
        time = analytical_step_time(job)
        time += reading_wait(plan, time)
        parts = step_peak(job).parts
    else:
        result = simulate(plan, engine=engine, profile=profile)
        job, time, parts = result.job, result.step_time_s, result.memory
        if result.run is not None:
            staleness = result.run.all_staleness.mean
    workers = plan.batch.global_ / job.plan.batch.global_  # a run's job is one worker's
    return Prediction(
        step_time_s=time,
        ideal_time_s=hardware_flop(job) / peak_flop_rate(job),
        model_flop=workers * model_flop(job),
        samples=plan.batch.global_,
        tokens=plan.batch.global_ * job.model.tokens_per_sample,
        devices=plan.world_size,
        mfu=model_flop_utilization(job, time),
        memory_peak_bytes=parts.total,
        memory_allocated_bytes=parts.allocated,
        memory_reserved_bytes=parts.reserved,
        staleness_mean=staleness,
        fits=parts.total <= job.cluster.device.memory,
        verdict=fit(parts, job.cluster.device.memory),
        interval=step_interval(
            plan, job, lambda: (result or simulate(plan, engine=engine, profile=profile)).breakdown
        )
        if has_interval
        else None,
    )
