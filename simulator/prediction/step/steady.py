"""The time of a step with many micro-batches, extrapolated from a step with few.

Once a pipeline is full, each round of micro-batches usually repeats the previous one, a
period T later. A short step is simulated, and two moments are read from it:

* D, when the first op becomes ready that differs from those of a longer step;
* S, from when on every op of every stream starts and ends T later in the next round.

If S precedes D - T, and also the start of all ops that are running then, the state at D
equals the state at D - T, so each further round adds exactly T.

A stream whose backlog grows or shrinks has a period of its own and never passes this
test. Then a longer step is tried, and finally the whole one. The result equals that of
the whole step up to rounding. For a very long step on one rank, `backlog.py` also
covers a backlog that grows.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from math import ceil, inf
from operator import itemgetter
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.engines.graph import Graph, Times, raise_deadlock
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.engines.order import order_of
from rehearsal.simulator.lowering.plan_schedule import rows_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.prediction.step.backlog import back_to_back, only_the_end_waits
from rehearsal.simulator.prediction.step.job import Job, ScheduledPlan, in_order, job_graph, priced
from rehearsal.simulator.prediction.step.nic_limit import nic_wait
from rehearsal.simulator.prediction.step.step_time import step_time
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.simulator.primitives.workload import Label, Outline
from rehearsal.topologies.units import Ratio, Seconds

_ROUNDING: Ratio = 1e-12  # of a step, in the time of each op
_UNLIKE = (1, 12)  # micro-batches until rounds are alike; then four times as many
_WORTH: Ratio = 0.7  # of all rounds: running more of them saves nothing
# Shared links often have no period, and a report simulates a short step twice.
_WORTH_ON_A_GRAPH: Ratio = 0.45
# Ops of a step with a backlog that are simulated in full. Its streams drift against
# each other, so only that divides the exposed time exactly among kinds of messages.
_MOST_OPS = 100_000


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
        lag: the part of `round_time` beyond these, by which a backlog grows [s].
    """

    run: Run
    less: ScheduledPlan
    round_time: Seconds
    more: int
    windows: tuple[Window, ...]
    lag: Seconds = 0.0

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


def few_rounds(base: ScheduledPlan, run: Callable[[Job], Run], *, seed: int = 0) -> Steady | None:
    """A short step that says all about a long one; None where only all rounds do.

    Args:
        base: the long step.
        run: runs a short one.
        seed: of hashed routes.
    """
    for less, short, more in short_steps(base):
        found = run(priced(short, seed=seed))
        period = _period(found, less)
        if period is None and _may_extrapolate_backlog(found, base.plan):
            period = _backlog_period(found, less)
        if period is not None:
            return Steady(found, less, period.time, more, period.windows, period.lag)
    return None


def short_steps(base: ScheduledPlan) -> Iterator[tuple[ScheduledPlan, ScheduledPlan, int]]:
    """Pairs of ever longer steps of which the second has a round more than the first.

    With each comes how many rounds the long step has beyond the second.
    """
    plan = base.plan
    for few, size in _numbers(plan):
        less = base.with_rows(rows_of(plan, microbatches=size * few))
        short = base.with_rows(rows_of(plan, microbatches=size * (few + 1)))
        yield less, short, plan.num_microbatches // size - few - 1


def _numbers(plan: Plan) -> Iterator[tuple[int, int]]:
    """Ever more rounds that are worth a try, with the micro-batches of one [1]."""
    mesh = plan.parallelism
    return _numbers_of(plan.cluster, mesh.schedule, mesh.pipeline, plan.num_microbatches)


def _numbers_of(
    cluster: ClusterSection, schedule: str, pipeline: int, microbatches: int
) -> Iterator[tuple[int, int]]:
    rounds = SCHEDULES[schedule].rounds
    if rounds is None or cluster.background or cluster.shared_cores:
        return
    size, under_way = rounds(pipeline)
    worth = _WORTH_ON_A_GRAPH if cluster.has_graph else _WORTH
    most = worth * (microbatches // size)
    unlike, more = (ceil(each / size) for each in _UNLIKE)
    if not cluster.has_graph:  # shared links take longer to settle
        unlike = _UNLIKE[0] // size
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
    if steady is None:
        run = _run(priced(in_order(base)))
        return run.time + nic_wait(run.job, run.time)
    return steady.time + nic_wait(steady.run.job, steady.time, steady.less, steady.more)


def _run(job: Job) -> Run:
    """Run all of a job's ops by the longest path."""
    graph = job_graph(job)
    times = longest_path(graph)
    if min(times.end) < 0:
        raise_deadlock(job.workload, times.end)
    return Run(job, graph, times)


class _Period(NamedTuple):
    """The period of all streams, and one such round on each rank [s]."""

    time: Seconds
    windows: tuple[Window, ...]
    lag: Seconds = 0.0  # see `Steady`


class _Repeats(NamedTuple):
    """A rank's program, in which the op at place k recurs at k + `length`.

    Fields:
        program: ops in the order in which the host issues them.
        length: ops in a round [1].
        first, last: range of places k, without the last, for which that holds.
        warm_up, first_round: the last op of each stream before `first`, and before a
            round later. Streams run in order, so none of these parts ends later.
        last_round, drain: the first op of each stream from `last` on, and from a round
            later on.
        kernels: ops of the stream of kernels that recur, each with its recurrence.
    """

    program: list[int]
    length: int
    first: int
    last: int
    warm_up: Collection[int]
    first_round: Collection[int]
    last_round: Collection[int]
    drain: Collection[int]
    kernels: list[tuple[int, int]]


def _period(run: Run, less: ScheduledPlan) -> _Period | None:
    """The period that every further round has; None if the run does not prove one.

    Args:
        run: of a short step.
        less: the same with one round less.
    """
    ranks = _all_repeats(run, less)
    if not ranks:
        return None
    rounding = _ROUNDING * max(run.times.end[each.program[-1]] for each in ranks)
    drain = min(_first_ready(run, each.drain) for each in ranks)
    window = _last_round(run, ranks[0], drain + rounding)
    if window is None:
        return None
    time = window[1] - window[0]
    # A longer step runs the ops of its next round where this one begins to drain.
    drain = min(drain, time + min(_first_ready(run, each.last_round) for each in ranks))
    windows, since = [], drain
    for each in ranks:
        window = _last_round(run, each, drain + rounding)
        if window is None:
            return None
        windows.append(window)
        since = min(since, window[1], _running_since(run, each, drain - rounding))
    since = max(since - 2 * rounding, drain - time + rounding)
    for each in ranks:
        if not _is_periodic(run, each, time, (since, drain), rounding):
            return None
        place = _first_unfinished(run, each, drain - time + rounding)
        if not _is_host_steady(run, each, place, time, rounding):
            return None
    return _Period(time, tuple(windows))


# They follow from the outline alone, which many layouts share.
_KNOWN_REPEATS: WeakKeyDictionary[Outline, dict[tuple[int, ...], list[_Repeats]]] = (
    WeakKeyDictionary()
)


def _all_repeats(run: Run, less: ScheduledPlan) -> list[_Repeats]:
    """Where the program of each rank repeats; empty unless all of them do."""
    rows = zip(run.job.rows, less.rows, strict=True)
    passes = tuple(len(row) - len(shorter) for row, shorter in rows)
    known = _KNOWN_REPEATS.setdefault(run.job.workload.outline, {})
    if passes not in known:
        found = [_repeats(run, rank, count) for rank, count in enumerate(passes)]
        ranks = [each for each in found if each is not None]
        known[passes] = ranks if len(ranks) == len(found) else []
    return known[passes]


def _may_extrapolate_backlog(short: Run, plan: Plan) -> bool:
    """Whether a step has one rank, contends for no link, and is too long to run."""
    job = short.job
    if len(job.workload.roles) > 1 or job.routed is not None:
        return False
    microbatches = sum(action.kind == "F" for action in job.rows[0])
    return len(short.graph.busy) * plan.num_microbatches > _MOST_OPS * microbatches


def _backlog_period(run: Run, less: ScheduledPlan) -> _Period | None:
    """The period of the one stream that falls behind, if the run proves it."""
    graph, times = run.graph, run.times
    rank = _repeats(run, 0, len(run.job.rows[0]) - len(less.rows[0]))
    if rank is None:
        return None
    rounding = _ROUNDING * max(times.end)
    drain = _first_ready(run, rank.drain)
    window = _last_round(run, rank, drain + rounding)
    if window is None:
        return None
    time = window[1] - window[0]
    drain = min(drain, time + _first_ready(run, rank.last_round))
    ops, last_round = run.job.workload.ops, range(rank.last, rank.last + rank.length)
    name = ops[max(last_round, key=times.end.__getitem__)].stream
    stream = [index for index, op in enumerate(ops) if op.stream == name]
    queue = back_to_back(graph, times, stream, drain - 2 * time, rounding)
    sent = [index for index in last_round if ops[index].stream == name]
    period = sum(graph.busy[index] for index in sent)
    window = _last_round(run, rank, drain + rounding)
    is_message = order_of(run.job.workload).is_message
    if window is None or period <= time or sent[-1] not in queue:
        return None
    # The other streams are tested as if the lagging one had ended at the start.
    others = replace(times, ready=list(times.ready), end=list(times.end))
    for index in stream:
        others.ready[index] = others.end[index] = -inf
    compared = (drain - time + rounding, drain)
    is_proven = (
        all(is_message[index] for index in queue)
        and _is_periodic(run._replace(times=others), rank, time, compared, rounding)
        and _is_host_steady(run, rank, rank.last - 1, time, rounding)
        and only_the_end_waits(graph, times, queue, rank.last, period - time)
    )
    return _Period(period, (window,), period - time) if is_proven else None


def _repeats(run: Run, rank: int, passes: int) -> _Repeats | None:
    """Where a rank's program repeats in rounds of so many passes; None if nowhere."""
    middle = _middle(run, rank, passes)
    if middle is None:
        return None
    program, outline = run.graph.programs[rank], run.job.workload.outline
    of_program = itemgetter(*program)
    bodies = of_program(outline.places)
    first = last = middle[0]
    length = middle[1] - first
    while last + length < len(bodies) and bodies[last] == bodies[last + length]:
        last += 1
    while first and bodies[first - 1] == bodies[first - 1 + length]:
        first -= 1
    if 2 * (last - first) < length:
        return None
    streams = of_program(outline.streams)

    def latest(ops: slice) -> Collection[int]:
        return tuple(dict(zip(streams[ops], program[ops], strict=True)).values())

    pairs = zip(program[first:last], program[first + length :], strict=False)
    return _Repeats(
        program,
        length,
        first,
        last,
        warm_up=latest(slice(first)),
        first_round=latest(slice(first + length)),
        last_round=latest(slice(None, last - 1, -1)),
        drain=latest(slice(None, last + length - 1, -1)),
        kernels=[pair for pair in pairs if outline.streams[pair[0]] == "compute"],
    )


def _first_ready(run: Run, ops: Collection[int]) -> Seconds:
    """When the first of some ops is ready [s]."""
    return min(map(run.times.ready.__getitem__, ops), default=inf)


def _last_round(run: Run, rank: _Repeats, until: Seconds) -> Window | None:
    """Ends of a rank's last kernel before a moment, and of the same a round earlier."""
    end = run.times.end
    for one, other in reversed(rank.kernels):
        if end[other] <= until:
            return end[one], end[other]
    return None


def _running_since(run: Run, rank: _Repeats, moment: Seconds) -> Seconds:
    """When the first recurrence that has not ended at a moment became ready [s]."""
    ready, end = run.times.ready, run.times.end
    ops = rank.program[rank.first + rank.length : rank.last + rank.length]
    return min([ready[index] for index in ops if end[index] > moment], default=inf)


def _first_unfinished(run: Run, rank: _Repeats, moment: Seconds) -> int:
    """Place of the first op that recurs and ends after a moment, else of the last."""
    end, program = run.times.end, rank.program
    places = range(rank.first, rank.last)
    return next((place for place in places if end[program[place]] > moment), places[-1])


def _is_periodic(
    run: Run, rank: _Repeats, time: Seconds, compared: Window, rounding: Seconds
) -> bool:
    """Whether all streams of a rank do in a window what they did a period earlier.

    Args:
        run: of a short step.
        rank: its program.
        time: the period [s].
        compared: no longer than that, and over before the step begins to drain.
        rounding: differences that do not count [s].
    """
    ready, end = run.times.ready, run.times.end
    begin, middle = compared[0] - time, compared[1] - time - rounding
    program, first, second = rank.program, rank.first, rank.first + rank.length
    for ops, limit in ((rank.warm_up, begin), (rank.first_round, begin + time)):
        for index in ops:
            if end[index] > limit:
                return False
    for one, other in zip(program[first : rank.last], program[second:], strict=False):
        if end[one] <= begin and end[other] <= compared[0]:
            continue
        for moments in (ready, end):
            early, late = moments[one], moments[other] - time
            # With a backlog the two can lie on either side of the period.
            if (
                (early < middle or late < middle)
                and (early > begin or late > begin)
                and abs(late - early) > rounding
            ):
                return False
    return True


def _is_host_steady(run: Run, rank: _Repeats, place: int, time: Seconds, rounding: Seconds) -> bool:
    """Whether a host has the period of its device, or is too far ahead to matter.

    A host that gains on its device in every round may still delay ops of a short step,
    from `place` of its program on, but not their recurrences in a long one.
    """
    graph, times = run.graph, run.times
    issue = _host_free(run, rank.program, place)
    gain = time - (_host_free(run, rank.program, place + rank.length) - issue)
    if gain <= rounding:
        return gain >= -rounding
    for index in rank.program[place:]:
        lead = max(graph.host[index], graph.issued[index] - graph.busy[index])
        if issue + lead > times.ready[index]:
            return False
        if graph.host_waits[index]:
            break
        issue += graph.host[index]
    return True


def _host_free(run: Run, program: list[int], place: int) -> Seconds:
    """When a host has issued the ops before a place of its program [s]."""
    graph, start, free = run.graph, 0, 0.0
    for before in reversed(range(place)):
        if graph.host_waits[program[before]]:
            start, free = before, run.times.host_start[program[before]]
            break
    for index in program[start:place]:
        free += graph.host[index]
    return free


def _middle(run: Run, rank: int, passes: int) -> tuple[int, int] | None:
    """Places in a rank's program where the same pass begins in two rounds in a row.

    None if its passes do not come in rounds there.
    """
    job = run.job
    row = job.rows[rank]
    place = (len(row) + passes) // 2
    one, other = row[place - passes], row[place]
    if one[:2] != other[:2]:
        return None
    labels = itemgetter(*run.graph.programs[rank])(job.workload.outline.labels)
    return _place_of(one, labels), _place_of(other, labels)


def _place_of(action: Action, labels: Sequence[Label]) -> int:
    """Place of a pass among some ops; one that does more than compute has a name."""
    try:
        return labels.index(action)
    except ValueError:
        return labels.index(str(action))
