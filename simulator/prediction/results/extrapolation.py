"""Extrapolate a long step from two short ones, and simulate it in full on demand.

Once a pipeline is full, each further round of micro-batches adds the same amount to every total
over the step. The full step is simulated only if its ops or spans are accessed, as for a trace.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

from rehearsal.simulator.lowering.cache import get_workload
from rehearsal.simulator.prediction.results.lazy_fields import LazyFields, compute_once
from rehearsal.simulator.prediction.results.timeline import LazyTimeline, Timeline, build_timeline
from rehearsal.simulator.prediction.step.job import Job, ScheduledPlan, lower_and_time
from rehearsal.simulator.prediction.step.op_timings import estimate_timings
from rehearsal.simulator.prediction.step.scheduling import choose_schedule
from rehearsal.simulator.prediction.step.steady_state import SteadyState, TimeWindow

_SCHEDULED_PLAN_FIELDS = tuple(job_field.name for job_field in fields(ScheduledPlan))

K = TypeVar("K")
T = TypeVar("T")
JobTimeline = tuple[Job, Timeline]
"""A job and its simulated timeline."""


@dataclass(frozen=True, slots=True, eq=False)
class StepExtrapolation:
    """Two short steps that determine a long one, or the step itself twice.

    Fields:
        shorter: A step with few rounds of micro-batches.
        longer: The same step with one more round.
        num_extra_rounds: Rounds of the full step beyond those of `shorter`.
        windows: Start and end of one steady-state round on each rank of `longer` [s].
        tail_per_round: Exposed communication that each round adds at the end of the step [s].
    """

    shorter: JobTimeline
    longer: JobTimeline
    num_extra_rounds: int
    windows: tuple[TimeWindow, ...] = ()
    tail_per_round: float = 0.0
    _cache: dict[object, Any] = field(default_factory=dict, init=False, repr=False)

    @override
    def __reduce__(self) -> tuple[type[StepExtrapolation], tuple[object, ...]]:
        """Pickle without the cache, whose keys may be lambdas."""
        args = (self.shorter, self.longer, self.num_extra_rounds, self.windows, self.tail_per_round)
        return StepExtrapolation, args

    def memoize(self, function: Callable[[StepExtrapolation], T]) -> T:
        """Return `function(self)`, computed once, because it reads every op."""
        if function not in self._cache:
            self._cache[function] = function(self)
        value: T = self._cache[function]
        return value

    def extrapolate_totals(
        self, compute_totals: Callable[[Job, Timeline], Mapping[K, Any]]
    ) -> dict[K, Any]:
        """Extrapolate per-step totals to the full step, keeping integers exact."""
        if compute_totals not in self._cache:
            self._cache[compute_totals] = self._extrapolate_totals(compute_totals)
        return dict(self._cache[compute_totals])

    def _extrapolate_totals(
        self, compute_totals: Callable[[Job, Timeline], Mapping[K, Any]]
    ) -> Mapping[K, Any]:
        shorter_totals = compute_totals(*self.shorter)
        if not self.num_extra_rounds:
            return shorter_totals
        longer_totals = compute_totals(*self.longer)
        return {
            key: shorter_totals.get(key, 0)
            + self.num_extra_rounds * (value - shorter_totals.get(key, 0))
            for key, value in longer_totals.items()
        }


def extrapolate_long_step(
    base: ScheduledPlan, steady: SteadyState, run_job: Callable[[Job], Timeline], seed: int = 0
) -> tuple[JobTimeline, StepExtrapolation]:
    """Return the lazily simulated long step and its extrapolation.

    Args:
        base: The long step, not yet scheduled.
        steady: The steady state, measured on a short step.
        run_job: Simulates a job in full.
        seed: Seed of ECMP routing.
    """
    short_timeline = build_timeline(steady.short_step.job, steady.short_step.times)
    lazy_schedule = {
        "schedule": lambda job: choose_schedule(job.resolved, job.stages, job.cost_model)
    }
    job = _build_lazy_job(base, lazy_schedule, seed)
    # `extra_rounds` counts from the longer short step, `num_extra_rounds` from the shorter.
    step_time = short_timeline.step_time + steady.extra_rounds * steady.round_time
    eager_fields = {
        "sim_ranks": short_timeline.sim_ranks,
        "start_times": short_timeline.start_times,
        "step_time": step_time,
    }
    run_full = compute_once(lambda: run_job(job))
    lazy_names = ("spans", "activity")
    full_timeline = LazyTimeline.made(
        eager_fields, {name: partial(_get_timeline_field, run_full, name) for name in lazy_names}
    )
    shorter_job = _build_lazy_job(steady.shorter, {}, seed)
    run_shorter = compute_once(lambda: run_job(shorter_job))
    all_names = (*eager_fields, *lazy_names)
    shorter_timeline = LazyTimeline.made(
        {}, {name: partial(_get_timeline_field, run_shorter, name) for name in all_names}
    )
    extrapolation = StepExtrapolation(
        (shorter_job, shorter_timeline),
        (steady.short_step.job, short_timeline),
        steady.extra_rounds + 1,
        steady.windows,
        steady.lag,
    )
    return (job, full_timeline), extrapolation


def _get_timeline_field(get_timeline: Callable[[], Timeline], name: str, _: object) -> Any:
    return getattr(get_timeline(), name)


def _build_lazy_job(
    base: ScheduledPlan, lazy_fields: Mapping[str, Callable[[Job], object]], seed: int
) -> Job:
    """Return a job whose ops, and any `lazy_fields`, are computed on first access."""
    eager_fields = {name: getattr(base, name) for name in _SCHEDULED_PLAN_FIELDS}
    op_fields: dict[str, Callable[[Job], object]]
    if base.resolved.cluster.has_graph:
        names = ("workload", "timings", "routed")
        op_fields = {name: partial(_compute_routed_fields, seed, names, name) for name in names}
    else:
        eager_fields["routed"] = None
        op_fields = {
            "workload": lambda job: get_workload(job.resolved, job.stages, job.schedule),
            "timings": lambda job: estimate_timings(job.cost_model, job.workload),
        }
    return _LazyJob.made(
        {name: value for name, value in eager_fields.items() if name not in lazy_fields},
        {**op_fields, **lazy_fields},
    )


def _compute_routed_fields(seed: int, names: Sequence[str], name: str, job: Job) -> object:
    """Lower and time a job on a graph, store all of `names`, and return `name`."""
    timed_job = lower_and_time(job, seed=seed)
    for field_name in names:
        # One routing pass yields all these fields, so fill their slots together.
        object.__setattr__(job, field_name, getattr(timed_job, field_name))
    return getattr(timed_job, name)


class _LazyJob(LazyFields, Job):
    """A `Job` whose fields are computed on first access."""

    __slots__ = ("_unread",)
