"""The timeline of many steps: when each worker computes and waits, and every message between them.

A simulation and an execution on the real backend fill the same record, from which the picture of a
scheme and its trace are drawn.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from math import fsum, inf
from operator import attrgetter
from typing import Literal, NamedTuple, TypeVar

from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, Count, Ratio, Seconds

SERVERS = -1
"""Stands for the parameter servers in place of a worker. Each push and pull involves all shards."""

_SHORT_PERIOD = 2  # in steps
_NUM_SHORT_PERIODS = 3
_NUM_LONG_PERIODS = 2
_MARGIN: Ratio = 1.04  # shows the end of the last exchange

SpanKind = Literal["step", "lost step", "waiting", "communication", "update"]
"""What a worker or the servers do.

step: Local steps, with the collectives within the worker.
lost step: A step whose gradient is discarded.
waiting: The worker is blocked until another worker has caught up.
communication: The rest of a worker's time: it is blocked by its own exchange, or applies it.
update: The servers apply a push.
"""
STEP_KINDS: tuple[SpanKind, ...] = "step", "lost step"


class WorkerSpan(NamedTuple):
    """An interval in which a worker does one thing.

    Fields:
        worker: Its index, or -1 for the servers.
        kind: `step`, `lost step`, `waiting`, `communication`, or the servers' `update`.
        start, end: In seconds.
        steps: The equally long local steps that it contains, or a part of one.
    """

    worker: int
    kind: SpanKind
    start: Seconds
    end: Seconds
    steps: Count = 0


class WorkerMessage(NamedTuple):
    """A `push`, `pull` or `send`, with all its buckets and shards.

    Fields:
        op: One of those three.
        sender, receiver: The index of a worker, or -1 for the servers.
        size: In bytes.
        start, end: When its first byte leaves, and when its last one has arrived.
        staleness: Of the stalest gradient in a push, in updates. None for a push that is
            discarded, and for parameters.
        last_ready: When its last bucket was ready, if earlier ones were sent ahead of that.
    """

    op: Pattern
    sender: int
    receiver: int
    size: Bytes
    start: Seconds
    end: Seconds
    staleness: int | None = None
    last_ready: Seconds | None = None

    @property
    def departure(self) -> Seconds:
        """Where its arrow starts. From its first bucket, a pull would seem to precede its push."""
        return self.start if self.last_ready is None else self.last_ready


class WorkerCollective(NamedTuple):
    """An average among consecutive workers, with all its buckets.

    Fields:
        op: Such as `all-reduce`.
        workers: Those that take part.
        size: As NCCL counts it, such as the buffer of one worker for an all-reduce.
        start, end: When the last worker has joined it with its first bucket, and when it is done.
        busy: The intervals in which a bucket is in flight, as fractions of its duration.
    """

    op: Pattern
    workers: range
    size: Bytes
    start: Seconds
    end: Seconds
    busy: tuple[tuple[Ratio, Ratio], ...] = ((0.0, 1.0),)


class WorkerUpdate(NamedTuple):
    """A worker's gradient or average, which took effect `staleness` updates late."""

    worker: int
    time: Seconds
    staleness: int


class Interval(NamedTuple):
    """The time from `start` to `end`."""

    start: Seconds
    end: Seconds

    def overlap(self, start: Seconds, end: Seconds) -> Seconds:
        """Return for how long another interval lies within this one."""
        return max(min(end, self.end) - max(start, self.start), 0.0)


_Timed = TypeVar("_Timed", Interval, WorkerSpan, WorkerMessage, WorkerCollective)


@dataclass(frozen=True, kw_only=True, eq=False)
class WorkerTimeline:
    """What all workers and servers do, from the start of their first step. Times are in seconds.

    Fields:
        noun: What a worker is called: `worker`, `thread`, or `node` in a synchronous job.
        num_servers: The parameter servers, which share the index -1.
        period_steps: The slowest worker's steps after which its exchanges repeat.
        timed: For each worker, the whole periods after its warm-up, from which figures are taken.
        spans: All but those of `communication`, which fill the gaps; see `iter_row`.
        messages: The messages between two workers, or between a worker and the servers.
        collectives: The averages in which several workers take part.
        updates: Those in the `timed` periods.
    """

    noun: str
    num_servers: int
    period_steps: Count
    timed: tuple[Interval, ...]
    spans: tuple[WorkerSpan, ...]
    messages: tuple[WorkerMessage, ...]
    collectives: tuple[WorkerCollective, ...]
    updates: tuple[WorkerUpdate, ...]

    @property
    def num_workers(self) -> int:
        """The number of workers."""
        return len(self.timed)

    @cached_property
    def rows(self) -> dict[int, list[WorkerSpan]]:
        """The `spans` of each worker and of the servers, in order of time."""
        rows: dict[int, list[WorkerSpan]] = {row: [] for row in range(SERVERS, self.num_workers)}
        for span in self.spans:
            rows[span.worker].append(span)
        for spans in rows.values():
            spans.sort(key=attrgetter("start"))
        return rows

    def iter_row(self, worker: int) -> Iterator[WorkerSpan]:
        """Yield a worker's spans in order, with `communication` between them."""
        previous_end = self._first_pulls.get(worker, inf)  # a worker may start with a pull
        for span in self.rows[worker]:
            if worker != SERVERS and span.start > previous_end:
                yield WorkerSpan(worker, "communication", previous_end, span.start)
            yield span
            previous_end = span.end

    @cached_property
    def _first_pulls(self) -> dict[int, Seconds]:
        pulls = (message for message in reversed(self.messages) if message.op == "pull")
        return {pull.receiver: pull.start for pull in pulls}

    def count_steps(self, worker: int, kinds: Container[SpanKind] = STEP_KINDS) -> Count:
        """Return a worker's steps in its `timed` periods; by default, with the lost ones."""
        timed = self.timed[worker]
        return fsum(
            span.steps * timed.overlap(span.start, span.end) / (span.end - span.start)
            for span in self.rows[worker]
            if span.kind in kinds and span.end > span.start
        )

    def time_fraction(self, worker: int, kind: SpanKind) -> Ratio:
        """Return the fraction of its `timed` periods that a worker spends on one kind of span."""
        timed = self.timed[worker]
        spans = (span for span in self.iter_row(worker) if span.kind == kind)
        time = fsum(timed.overlap(span.start, span.end) for span in spans)
        return time / (timed.end - timed.start)

    @property
    def messages_per_step(self) -> dict[Pattern, Count]:
        """How many messages and collectives of each kind a worker has for each of its steps."""
        counts: Counter[Pattern] = Counter()
        for message in self.messages:
            worker = message.sender if message.receiver == SERVERS else message.receiver
            counts[message.op] += self._is_timed(worker, message.end)
        for collective in self.collectives:
            workers = collective.workers
            counts[collective.op] += sum(self._is_timed(each, collective.end) for each in workers)
        num_steps = fsum(map(self.count_steps, range(self.num_workers)))
        return {op: count / num_steps for op, count in sorted(counts.items())}

    def _is_timed(self, worker: int, time: Seconds) -> bool:
        return self.timed[worker].start < time <= self.timed[worker].end

    @property
    def staleness(self) -> Counter[int]:
        """The histogram of the staleness of all workers' `updates`."""
        return Counter(update.staleness for update in self.updates)

    @cached_property
    def few_periods(self) -> Seconds:
        """The time in which even the slowest worker shows its pattern of exchanges a few times."""
        rates = (
            self.count_steps(worker) / (timed.end - timed.start)
            for worker, timed in enumerate(self.timed)
        )
        # A worker of Sandblaster may get no portion at all.
        return time_few_periods(self.period_steps, 1 / min(filter(None, rates)))

    def map_times(self, move: Callable[[Seconds], Seconds]) -> WorkerTimeline:
        """Return the timeline with every time moved by an increasing linear function."""

        def move_all(items: tuple[_Timed, ...]) -> tuple[_Timed, ...]:
            return tuple(
                item._replace(start=move(item.start), end=move(item.end)) for item in items
            )

        messages = (
            each if each.last_ready is None else each._replace(last_ready=move(each.last_ready))
            for each in move_all(self.messages)
        )
        return replace(
            self,
            timed=move_all(self.timed),
            spans=move_all(self.spans),
            messages=tuple(messages),
            collectives=move_all(self.collectives),
            updates=tuple(update._replace(time=move(update.time)) for update in self.updates),
        )


def time_few_periods(period_steps: Count, step_time: Seconds) -> Seconds:
    """Return how much time a picture shows, given the slowest worker's time from step to step."""
    num_periods = _NUM_SHORT_PERIODS if period_steps <= _SHORT_PERIOD else _NUM_LONG_PERIODS
    return _MARGIN * num_periods * period_steps * step_time
