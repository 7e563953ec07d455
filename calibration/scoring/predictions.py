"""Predict the step time, throughput and memory that published measurements report.

The analytical path returns the same step time as `simulate(plan, engine="analytical")`, but skips
the timeline and the report.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from rehearsal.calibration.score_files.records import (
    COMPONENT_QUANTITIES,
    PHASE_QUANTITIES,
    QUANTITIES,
)
from rehearsal.simulator.memory.oom_risk import FitVerdict
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.intervals.kinds import (
    IntervalKind,
    classify_prediction,
    collective_kind,
)
from rehearsal.simulator.prediction.intervals.step_uncertainty import find_uncertainty
from rehearsal.simulator.prediction.measured_peak import judge_peak
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.data_loading import data_loader_wait
from rehearsal.simulator.prediction.results.flops_utilization import (
    hardware_flop,
    model_flop,
    model_flop_utilization,
    peak_flop_rate,
)
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction, get_resolved_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.steady_state import analytical_step_time
from rehearsal.simulator.prediction.verdict import judge_job, judge_memory, judge_status
from rehearsal.simulator.profiles.slowdowns import ParameterValues
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes, Count, Flop, Ratio, Seconds


class Interval(NamedTuple):
    """The 90 % interval of measured ÷ predicted time, and the kind of prediction."""

    ends: Range
    kind: IntervalKind

    def contains(self, error: float) -> bool:
        """Return whether `error`, as measured ÷ predicted - 1, is in the interval."""
        return self.ends.contains(1 + error)


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingPrediction:
    """The predicted step time, throughput and peak memory of a training plan.

    Fields:
        ideal_time_s: The time of its FLOP at peak rate, including recomputation.
        model_flop: Per step, excluding recomputation.
        memory_peak_bytes: The maximum over devices, including context and libraries.
        memory_allocated_bytes, memory_reserved_bytes: As torch reports them.
        staleness_mean: Mean gradient staleness, in updates.
        fits: Whether the job launches, and its predicted peak is within the device's capacity.
        verdict: Whether it fits, given the peak's likely range.
        interval: The step time's prediction interval, if requested.
        phases: The times of an RL step's phases, by quantity; empty for other steps.
    """

    step_time_s: Seconds
    ideal_time_s: Seconds
    model_flop: Flop
    samples_per_step: int
    tokens_per_step: int
    world_size: int
    mfu: Ratio
    memory_peak_bytes: Bytes
    memory_allocated_bytes: Bytes
    memory_reserved_bytes: Bytes
    staleness_mean: Count
    fits: bool
    verdict: FitVerdict
    interval: Interval | None
    phases: Mapping[str, Seconds] = field(default_factory=dict)

    @property
    def quantities(self) -> tuple[str, ...]:
        """The names of the predicted quantities that a score file can compare with."""
        others = {
            "collective_time_s",
            *COMPONENT_QUANTITIES,
            *(() if self.phases else PHASE_QUANTITIES),
        }
        return tuple(name for name in QUANTITIES if name not in others)

    def quantity(self, name: str, step_time: Seconds | None = None) -> float:
        """Return a predicted time, rate or memory size by its score file name, in SI units.

        Rates are derived from `step_time`, which defaults to the predicted one.
        """
        time = self.step_time_s if step_time is None else step_time
        values = {
            "step_time_s": time,
            "samples_per_s": self.samples_per_step / time,
            "tokens_per_s": self.tokens_per_step / time,
            "tokens_per_s_per_device": self.tokens_per_step / time / self.world_size,
            "flop_per_s": self.model_flop / time,
            "mfu": self.mfu * self.step_time_s / time,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_allocated_bytes": self.memory_allocated_bytes,
            "memory_reserved_bytes": self.memory_reserved_bytes,
            "staleness_mean": self.staleness_mean,
            **self.phases,
        }
        return values[name]


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectivePrediction:
    """The predicted time of a collective. Memory is not modelled, so it always fits."""

    collective_time_s: Seconds
    interval: Interval | None
    fits: bool = True

    @property
    def quantities(self) -> tuple[str, ...]:
        """The names of the predicted quantities: only the collective's time."""
        return ("collective_time_s",)

    def quantity(self, name: str) -> float:
        """Return the collective's predicted time; `name` must be `collective_time_s` [s]."""
        return {"collective_time_s": self.collective_time_s}[name]


def predict_quantities(
    plan: Plan | ResolvedPlan | CollectivePlan,
    engine: Engine = "analytical",
    *,
    has_interval: bool = True,
    values: ParameterValues | None = None,
) -> TrainingPrediction | CollectivePrediction:
    """Predict the measurable quantities of a training plan or a collective benchmark.

    Raises:
        DeadlockError: The schedule cannot run.
    """
    if isinstance(plan, CollectivePlan):
        result = predict_collective(plan)
        interval = None
        if has_interval:
            kind = collective_kind(plan.build_cluster().num_nodes)
            interval = Interval(result.uncertainty.interval, kind)
        return CollectivePrediction(collective_time_s=result.time_s, interval=interval)
    return predict_training(plan, engine, has_interval=has_interval, values=values)


def predict_training(
    plan: Plan | ResolvedPlan,
    engine: Engine = "analytical",
    *,
    has_interval: bool = True,
    values: ParameterValues | None = None,
) -> TrainingPrediction:
    """Predict a training plan's step time, throughput and peak memory.

    Raises:
        DeadlockError: The schedule cannot run.
    """
    plan = resolve_plan(plan)
    staleness = 0.0
    job: ScheduledPlan
    result: Prediction | None = None
    if values and not plan.simulates_workers:
        plan = plan.with_profile(build_plan_profile(plan, values))
    if plan.source.rollout:
        return _predict_rl_step(plan, engine, has_interval=has_interval)
    if engine == "analytical" and not plan.simulates_workers:
        job = partition_plan(plan)
        step_time = analytical_step_time(job)
        step_time += data_loader_wait(plan, step_time)
        memory = find_step_peak(job).breakdown
    else:
        result = _simulate(plan, engine)
        job = result.job
        step_time = result.step_time_s
        memory = result.memory
        if result.run is not None:
            staleness = result.run.all_staleness.mean
    num_workers = plan.batch.global_ / job.resolved.batch.global_  # an async job is one worker's
    if result is not None and plan.cluster.has_unequal_nodes:  # each GPU type has its own capacity
        fits = result.status == "completed"
        verdict = result.fits
    else:
        capacity = job.cluster.device.memory
        fits = judge_status(plan, is_oom=memory.total > capacity) == "completed"
        peak_verdict = judge_peak(job.resolved, memory, capacity)
        verdict = judge_job(plan, judge_memory(job.resolved, peak_verdict))
    interval = _find_interval(result or _simulate(plan, engine)) if has_interval else None
    return TrainingPrediction(
        step_time_s=step_time,
        ideal_time_s=hardware_flop(job) / peak_flop_rate(job),
        model_flop=num_workers * model_flop(job),
        samples_per_step=plan.batch.global_,
        tokens_per_step=plan.batch.global_ * job.model.tokens_per_sample,
        world_size=plan.world_size,
        mfu=model_flop_utilization(job, step_time),
        memory_peak_bytes=memory.total,
        memory_allocated_bytes=memory.allocated,
        memory_reserved_bytes=memory.reserved,
        staleness_mean=staleness,
        fits=fits,
        verdict=verdict,
        interval=interval,
    )


def _predict_rl_step(
    plan: ResolvedPlan, engine: Engine, *, has_interval: bool
) -> TrainingPrediction:
    result = _simulate(plan, engine)
    record = result.rollout
    memory = result.memory
    assert record is not None
    phases = record.phases
    num_samples = record.section.num_samples
    phase_times = (*phases, phases.weight_sync_s + phases.generation_s)
    return TrainingPrediction(
        step_time_s=result.step_time_s,
        ideal_time_s=result.hfu * result.step_time_s,
        model_flop=num_samples * record.sample_flop,
        samples_per_step=num_samples,
        tokens_per_step=round(num_samples * record.sample_length),
        world_size=result.world_size,
        mfu=result.mfu,
        memory_peak_bytes=memory.total,
        memory_allocated_bytes=memory.allocated,
        memory_reserved_bytes=memory.reserved,
        staleness_mean=record.staleness.mean,
        fits=result.status == "completed",
        verdict=result.fits,
        interval=_find_interval(result) if has_interval else None,
        phases=dict(zip(PHASE_QUANTITIES, phase_times, strict=True)),
    )


def _find_interval(result: Prediction) -> Interval:
    kind = classify_prediction(get_resolved_plan(result), result.job)
    return Interval(find_uncertainty(result).interval, kind)


def _simulate(plan: ResolvedPlan, engine: Engine) -> Prediction:
    check_simulation_cost(plan.source)  # `predict` checks only plans that are not yet resolved
    return predict(plan, engine=engine)
