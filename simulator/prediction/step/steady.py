"""The time of a step with many micro-batches, from a step with few.

Once a pipeline is full, every round of micro-batches does what the one before did, a
round's time later. A step is run with few rounds:

* up to a moment D it does what a step with more rounds does; then it begins to drain;
* between a moment S and D, each rank does what it did a round before, and all of it
  later by one and the same time T.

If D is at least 2 T after S, then what is under way at D is what was under way a round
before, and any further round takes T too, as long as hosts issue it in no more. Else
more rounds are run, and at last all. The answer is that of all, but for rounding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from math import ceil, inf
from typing import NamedTuple

from rehearsal.simulator.engines.graph import Graph, Times, raise_deadlock
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.engines.order import order_of
from rehearsal.simulator.lowering.plan_schedule import rows_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.prediction.step.job import (
    Job,
    ScheduledPlan,
    in_order,
    job_graph,
    priced,
)
from rehearsal.simulator.prediction.step.step_time import step_time
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.topologies.units import Ratio, Seconds

_ROUNDING: Ratio = 1e-12  # of a step, in the time of each op
_UNLIKE = (1, 12)  # micro-batches until rounds are alike; then four times as many
_WORTH: Ratio = 0.7  # of all rounds: running more of them saves nothing


class Run(NamedTuple):
    """A job, the graph of its ops, and when an engine says that they ran."""

    job: Job
    graph: Graph
    times: Times

    @property
    def time(self) -> Seconds:
        """Of the whole step [s]."""
        return step_time(self.job, self.times)


Window = tuple[Seconds, Seconds]
"""When something begins and ends [s]."""


class Steady(NamedTuple):
    """A long step as a short one says it.

    Fields:
        run: of few rounds.
        less: the same plan with a round less.
        round_time: that each further round takes [s].
        more: rounds beyond those of `run` [1].
        windows: when such a round begins and ends on each rank [s].
    """

    run: Run
    less: ScheduledPlan
    round_time: Seconds
    more: int
    windows: tuple[Window, ...]

    @property
    def time(self) -> Seconds:
        """Of the long step [s]."""
        return self.run.time + self.more * self.round_time


def microbatches_to_run(
    cluster: ClusterSection, schedule: str, pipeline: int, microbatches: int
) -> int:
    """Micro-batches that are followed for a step, if the first rounds say it.

    Time takes a short step, memory that and one with a round less.

    Args:
        cluster: a plan's hardware.
        schedule: of the pipeline, by name.
        pipeline: ranks [1].
        microbatches: of the step [1].
    """
    for few, size in _numbers_of(cluster, schedule, pipeline, microbatches):
        return min((2 * few + 1) * size, microbatches)
    return microbatches


def few_rounds(
    base: ScheduledPlan, run: Callable[[Job], Run], *, seed: int = 0
) -> Steady | None:
    """A short step that says all about a long one; None where only all rounds do.

    Args:
        base: the long step.
        run: runs a short one.
        seed: of hashed routes.
    """
    for less, short, more in short_steps(base):
        found = run(priced(short, seed=seed))
        courses = _courses(found, less)
        if courses:
            windows = tuple(course.window for course in courses)
            return Steady(found, less, courses[0].round_time, more, windows)
    return None


def short_steps(
    base: ScheduledPlan,
) -> Iterator[tuple[ScheduledPlan, ScheduledPlan, int]]:
    """Pairs of ever longer steps of which the second has a round more than the first.

    With each comes how many rounds the long step has beyond the second.
    """
    plan = base.plan
    for few, size in _numbers(plan):
        less, short = (
            replace(base, rows=rows_of(plan, microbatches=size * number))
            for number in (few, few + 1)
        )
        yield less, short, plan.num_microbatches // size - few - 1


def _numbers(plan: Plan) -> Iterator[tuple[int, int]]:
    """Ever more rounds that are worth a try, with the micro-batches of one [1]."""
    mesh = plan.parallelism
    return _numbers_of(
        plan.cluster, mesh.schedule, mesh.pipeline, plan.num_microbatches
    )


def _numbers_of(
    cluster: ClusterSection, schedule: str, pipeline: int, microbatches: int
) -> Iterator[tuple[int, int]]:
    rounds = SCHEDULES[schedule].rounds
    if rounds is None or cluster.background or cluster.shared_cores:
        return
    size, under_way = rounds(pipeline)
    most = _WORTH * (microbatches // size)
    unlike, more = (ceil(each / size) for each in _UNLIKE)
    while (few := ceil(under_way / size) + unlike) + 1 < most:
        yield few, size
        unlike = max(4 * unlike, more)


def analytical_step_time(base: ScheduledPlan) -> Seconds:
    """Time of a step by the longest path through its ops.

    Args:
        base: the step; its order is chosen here.

    Raises:
        DeadlockError: the schedule cannot run.
    """
    steady = few_rounds(base, _run)
    return _run(priced(in_order(base))).time if steady is None else steady.time


def _run(job: Job) -> Run:
    """Run all of a job's ops by the longest path."""
    graph = job_graph(job)
    times = longest_path(graph)
    if min(times.end) < 0:
        raise_deadlock(job.workload, times.end)
    return Run(job, graph, times)


class _Course(NamedTuple):
    """How a rank went on while the pipeline was full.

    Fields:
        round_time: by which each op ended later than a round before [s].
        host_time: that its host takes to issue a round [s].
        begin: until when that was not so [s].
        drain: when it has first done what no round does [s].
        window: ends of its last kernels before that, a round apart [s].
    """

    round_time: Seconds
    host_time: Seconds
    begin: Seconds
    drain: Seconds
    window: Window


def _courses(run: Run, less: ScheduledPlan) -> list[_Course]:
    """How each rank goes on, if all further rounds take the same time; else none.

    Args:
        run: of a short step.
        less: the same with a round less.
    """
    rounding = _ROUNDING * max(run.times.end)

    def courses_until(latest: Seconds) -> list[_Course | None]:
        return [
            _course(run, rank, len(run.job.rows[rank]) - len(row), rounding, latest)
            for rank, row in enumerate(less.rows)
        ]

    found = courses_until(inf)
    courses = [course for course in found if course is not None]
    if run.job.routed is not None and courses:
        found = courses_until(min(course.drain for course in courses))
        courses = [course for course in found if course is not None]
    time = courses[0].round_time if courses else 0.0
    is_common = len(courses) == len(found) and all(
        abs(course.round_time - time) <= rounding
        and course.host_time <= time + rounding
        for course in courses
    )
    if not is_common:
        return []
    window = min(each.drain for each in courses) - max(each.begin for each in courses)
    return courses if window >= 2 * time - rounding else []


def _course(
    run: Run, rank: int, passes: int, rounding: Seconds, latest: Seconds
) -> _Course | None:
    """Course of a rank; None if its passes do not come in rounds of so many.

    Args:
        run: of a short step.
        rank: whose course it is.
        passes: of a round [1].
        rounding: that does not count [s].
        latest: end of what is looked at. On a network that messages share, what drains
            is felt by those before it, from when it can begin [s].
    """
    middle = _middle(run, rank, passes)
    if middle is None:
        return None
    graph, end = run.graph, run.times.end
    order = order_of(run.job.workload)
    places = order.places
    first, again = middle
    program = graph.programs[rank]
    pairs = list(zip(program, program[again - first :], strict=False))
    drain = first
    while (
        drain < len(pairs)
        and places[pairs[drain][0]] == places[pairs[drain][1]]
        and end[pairs[drain][1]] <= latest
    ):
        drain += 1
    is_compute = order.dependencies.is_compute
    kernels = (pair for pair in reversed(pairs[first:drain]) if is_compute[pair[1]])
    last = next(kernels, None)
    if last is None:
        return None
    one, other = last
    later = end[other] - end[one]
    window = end[one], end[other]
    unlike = (
        end[one]
        for one, other in reversed(pairs[:drain])
        if places[one] != places[other] or abs(end[other] - end[one] - later) > rounding
    )
    draining = end if run.job.routed is None else run.times.ready
    return _Course(
        round_time=later,
        host_time=sum(graph.host[index] for index in program[first:again]),
        begin=next(unlike, 0.0),
        drain=min(latest, draining[pairs[drain][1]] if drain < len(pairs) else inf),
        window=window,
    )


def _middle(run: Run, rank: int, passes: int) -> tuple[int, int] | None:
    """Places in a rank's program where the same pass begins in two rounds in a row.

    None if its passes do not come in rounds there.
    """
    job = run.job
    row, ops = job.rows[rank], job.workload.ops
    place = (len(row) + passes) // 2
    one, other = row[place - passes], row[place]
    if one[:2] != other[:2]:
        return None
    names = [ops[index].name for index in run.graph.programs[rank]]
    return names.index(str(one)), names.index(str(other))
