"""What happened when: the spans that every engine returns and every report reads."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from rehearsal.simulator.engines.graph import Times
from rehearsal.simulator.engines.order import order_of
from rehearsal.simulator.prediction.results.unread import Unread
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.step_time import step_begins, step_time
from rehearsal.simulator.primitives.workload import Op, Role, Stream
from rehearsal.topologies.units import Seconds


class Span(NamedTuple):
    """One op on one rank.

    Fields:
        op: what ran.
        rank: index into `Timeline.roles`.
        start: its stream and all it depends on were ready [s].
        end: it finished [s].
        compute, communication: how much of it kernels and messages took; to the
            latter counts how much longer kernels took for the messages beside them;
            the rest is the device waiting for its host [s].
    """

    op: Op
    rank: int
    start: Seconds
    end: Seconds
    compute: Seconds
    communication: Seconds

    @property
    def stream(self) -> Stream:
        """The stream that it occupied."""
        return self.op.stream


class Busy(NamedTuple):
    """When kernels and messages of one rank were under way.

    Fields:
        computing: start, end, `compute` and `communication` of the spans on the stream
            of kernels, in program order.
        sent: start and end of all others that sent anything; a group of one sends
            nothing, however late its host.
    """

    computing: list[tuple[Seconds, Seconds, Seconds, Seconds]]
    sent: list[tuple[Seconds, Seconds]]


@dataclass(frozen=True, slots=True, eq=False)
class Timeline:
    """The spans of one step, in program order per rank and stream.

    Fields:
        roles: the ranks simulated, and how many real ones each stands for.
        spans: one per op and rank.
        step_time: end of the last span, or, where steps follow one another without
            a gap, the longest time of a rank from its first span to its last [s].
        begins: when the step begins on each rank [s].
    """

    roles: tuple[Role, ...]
    spans: tuple[Span, ...]
    step_time: Seconds
    begins: tuple[Seconds, ...]

    @property
    def busy(self) -> list[Busy]:
        """What each rank was busy with."""
        return _busy_in(self)


def _busy_in(timeline: Timeline) -> list[Busy]:
    """What each rank was busy with, by its spans."""
    ranks = [Busy([], []) for _ in timeline.roles]
    for op, rank, start, end, compute, communication in timeline.spans:
        if op.stream == "compute":
            ranks[rank].computing.append((start, end, compute, communication))
        elif communication > 0:
            ranks[rank].sent.append((start, end))
    return ranks


class LaterTimeline(Unread, Timeline):
    """Spans that are written out when somebody first looks at them."""

    __slots__ = ("_unread", "busy")


def timeline(job: Job, times: Times) -> Timeline:
    """Spans of a job whose ops ran at `times`."""
    known = {
        "roles": job.workload.roles,
        "step_time": step_time(job, times),
        "begins": step_begins(job, times),
    }
    is_changed = bool(times.under_way or times.slowed or times.crowded)
    return LaterTimeline.made(
        known,
        {
            "spans": lambda _: _spans(job, times),
            "busy": lambda spans: _busy_in(spans) if is_changed else _busy(job, times),
        },
    )


def _busy(job: Job, times: Times) -> list[Busy]:
    """What each rank was busy with, where ops took what they cost."""
    order = order_of(job.workload)
    ready, end, places = times.ready, times.end, order.places
    is_compute = order.dependencies.is_compute
    prices = [job.prices[body] for body in order.bodies]
    kernels = [float(each.compute) for each in prices]
    messages = [float(each.communication) for each in prices]
    return [
        Busy(
            [
                (ready[i], end[i], kernels[places[i]], messages[places[i]])
                for i in program
                if is_compute[i]
            ],
            [(ready[i], end[i]) for i in program if not is_compute[i] and messages[places[i]] > 0],
        )
        for program in order.dependencies.programs
    ]


def _spans(job: Job, times: Times) -> tuple[Span, ...]:
    """What ran when, in the order of the job's ops."""
    parts = {
        body: (float(price.compute), float(price.communication))
        for body, price in job.prices.items()
    }
    under_way, slowed = times.under_way, times.slowed
    ends = zip(job.workload.ops, times.ready, times.end, strict=True)
    return tuple(
        Span(op, rank, ready, end, computed, lost + slowed.get(index, 0.0))
        for index, (op, ready, end) in enumerate(ends)
        for compute, communication in (parts[op.body],)
        for lost in (under_way.get(index, communication),)
        for computed in (compute + times.crowded.get(index, 0.0),)
        for rank in op.ranks
    )
