"""Extrapolate a long step from two short ones, and simulate it in full on demand.

Once a pipeline is full, its schedule repeats, and each repetition ("round") of micro-batches adds
the same amount to every total. The full step is simulated only if its ops or their times are
accessed, as for a trace.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, TypeVar

from typing_extensions import override

from rehearsal.simulator.lowering.cache import get_workload
from rehearsal.simulator.prediction.results.lazy_fields import new_lazy
from rehearsal.simulator.prediction.results.timeline import Timeline, build_timeline
from rehearsal.simulator.prediction.step.job import Job, lower_and_time
from rehearsal.simulator.prediction.step.op_timings import estimate_timings
from rehearsal.simulator.prediction.step.schedule_choice import choose_schedule
from rehearsal.simulator.prediction.step.steady_state import SteadyState, TimeWindow
from rehearsal.simulator.prediction.step.unequal_nodes import with_all_nodes
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.workload import KernelSequence, Workload
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.timing.node_costs import CostModels, NodeCosts
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, Seconds

K = TypeVar("K")
T = TypeVar("T")
JobTimeline = tuple[Job, Timeline]
"""A job and its simulated timeline."""


@dataclass(frozen=True, slots=True, eq=False)
class StepExtrapolation:
    """Two short simulated steps, from which one with more micro-batches is extrapolated.

    Fields:
        shorter: A step with few rounds (repetitions of the steady-state pipeline schedule).
        longer: The same step with one more round.
        num_extra_rounds: Rounds of the full step beyond those of `shorter`.
        windows: Start and end of one round on each rank of `longer` [s].
        tail_per_round: Exposed communication that each round adds at the end of the step [s].
        classes: If replicas differ, the extrapolation of each class with its share of them. The
            other fields are then those of the slowest class, which comes first.
    """

    shorter: JobTimeline
    longer: JobTimeline
    num_extra_rounds: int
    windows: tuple[TimeWindow, ...] = ()
    tail_per_round: float = 0.0
    classes: tuple[tuple[StepExtrapolation, Ratio], ...] = ()
    _cache: dict[object, Any] = field(default_factory=dict, init=False, repr=False)

    @override
    def __reduce__(self) -> tuple[type[StepExtrapolation], tuple[object, ...]]:
        """Pickle without the cache, whose keys may be lambdas."""
        args = (self.shorter, self.longer, self.num_extra_rounds, self.windows, self.tail_per_round)
        return StepExtrapolation, (*args, self.classes)

    @property
    def slowest(self) -> StepExtrapolation:
        """The step of the replicas that set the step time."""
        return self.classes[0][0] if self.classes else self

    def memoize(self, function: Callable[[StepExtrapolation], T]) -> T:
        """Return `function(self)`, cached per function."""
        if function not in self._cache:
            self._cache[function] = function(self)
        value: T = self._cache[function]
        return value

    def extrapolate_totals(
        self, compute_totals: Callable[[Job, Timeline], Mapping[K, Any]]
    ) -> dict[K, Any]:
        """Extrapolate the result of `compute_totals` from the two short steps to the full step."""
        if self.classes:
            # A class is simulated as if all replicas were in it, so its totals count by its share.
            means: dict[K, Any] = {}
            for step, share in self.classes:
                for key, value in step.extrapolate_totals(compute_totals).items():
                    means[key] = means.get(key, 0) + share * value
            return means
        if compute_totals not in self._cache:
            totals = shorter = compute_totals(*self.shorter)
            if self.num_extra_rounds:
                totals = {
                    key: shorter.get(key, 0) + self.num_extra_rounds * (value - shorter.get(key, 0))
                    for key, value in compute_totals(*self.longer).items()
                }
            self._cache[compute_totals] = totals
        return dict(self._cache[compute_totals])


def extrapolate_long_step(
    base: ScheduledPlan, steady: SteadyState, run_job: Callable[[Job], Timeline], seed: int = 0
) -> tuple[JobTimeline, StepExtrapolation]:
    """Return a step with many micro-batches, simulated on demand, and its extrapolation.

    Args:
        base: The long step, not yet scheduled.
        steady: The steady state, measured on a short step.
        run_job: Simulates a job in full.
        seed: Seed of ECMP routing.
    """
    short_timeline = build_timeline(steady.short_step.job, steady.short_step.times)
    # `extra_rounds` counts from the longer short step, `num_extra_rounds` from the shorter.
    step_time = short_timeline.step_time + steady.extra_rounds * steady.round_time
    full_step = defer_step(base, run_job, seed, step_time, short_timeline)
    shorter_job = build_lazy_job(steady.shorter, seed)
    shorter_timeline = new_lazy(_DeferredTimeline, _run=partial(run_job, shorter_job))
    extrapolation = StepExtrapolation(
        (shorter_job, shorter_timeline),
        (steady.short_step.job, short_timeline),
        steady.extra_rounds + 1,
        steady.windows,
        steady.lag,
    )
    return full_step, extrapolation


def defer_step(
    base: ScheduledPlan,
    run_job: Callable[[Job], Timeline],
    seed: int,
    step_time: Seconds,
    short_timeline: Timeline | None = None,
) -> JobTimeline:
    """Return a step whose time is known, and which is simulated only if its ops are read.

    `short_timeline` is that of a shorter step with the same simulated ranks.
    """
    job = build_lazy_job(base, seed)
    known: dict[str, object] = {"step_time": step_time}
    if short_timeline:
        known |= {"sim_ranks": short_timeline.sim_ranks, "start_times": short_timeline.start_times}
    return job, new_lazy(_DeferredTimeline, _run=partial(run_job, job), **known)


class _DeferredTimeline(Timeline):
    """A timeline whose job is simulated on the first access to a field that is not yet known."""

    _run: Callable[[], Timeline]

    @cached_property
    @gc_disabled()
    def _simulated(self) -> Timeline:
        return self._run()

    sim_ranks = cached_property(lambda self: self._simulated.sim_ranks)
    spans = cached_property(lambda self: self._simulated.spans)
    step_time = cached_property(lambda self: self._simulated.step_time)
    start_times = cached_property(lambda self: self._simulated.start_times)


def build_lazy_job(base: ScheduledPlan, seed: int) -> Job:
    """Return a plan's job, which is lowered and routed only if its ops are read."""
    return new_lazy(
        _LazyJob,
        _base=base,
        _seed=seed,
        resolved=base.resolved,
        cost_model=base.cost_model,
        stages=base.stages,
    )


class _LazyJob(Job):
    """A job that is scheduled, lowered and timed on first access."""

    _base: ScheduledPlan
    _seed: int

    @cached_property
    @gc_disabled()
    @override
    def schedule(self) -> Schedule:
        return self._base.schedule or choose_schedule(self.resolved, self.stages, self.cost_model)

    @cached_property
    @gc_disabled()
    def _lowered(self) -> Job | None:
        """The job with its routes, nodes and servers' links; None if its ops are timed alone."""
        is_unequal = self._base.node_costs or self.resolved.has_unequal_replicas
        if self.needs_routes or is_unequal or self.cost_model.servers:
            return lower_and_time(self._base.with_schedule(self.schedule), seed=self._seed)
        return None

    @cached_property
    @gc_disabled()
    @override
    def workload(self) -> Workload:
        if self._lowered:
            return self._lowered.workload
        return get_workload(self.resolved, self.stages, self.schedule)

    @cached_property
    @gc_disabled()
    @override
    def timings(self) -> dict[KernelSequence, OpTiming]:
        if self._lowered:
            return self._lowered.timings
        return estimate_timings(self.cost_model, self.workload)

    @cached_property
    @override
    def node_costs(self) -> NodeCosts | None:
        if self._base.node_costs or not self.resolved.has_unequal_replicas:
            return self._base.node_costs
        return with_all_nodes(self._base).node_costs

    @cached_property
    @override
    def cost_models(self) -> Mapping[KernelSequence, CostModels] | None:
        return self._lowered.cost_models if self.node_costs and self._lowered else None

    routed = cached_property(lambda self: self._lowered and self._lowered.routed)
