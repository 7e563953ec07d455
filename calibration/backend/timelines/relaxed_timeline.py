"""Build the timeline of a relaxed scheme from the logs of its workers and servers.

It has the timed periods, with the messages that their steps have started. A worker is held until
the other end of a send has posted it, until the last worker has joined an average, and for as long
as a server delays its answer.

Limits: only servers count staleness, so a scheme without them has no updates.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from operator import attrgetter
from statistics import fmean
from typing import NamedTuple

from rehearsal.calibration.backend.async_training.worker_plans import (
    count_workers,
    devices_per_worker,
)
from rehearsal.calibration.backend.timelines.activity_log import (
    ActivityLog,
    AppliedPush,
    Join,
    Transfer,
)
from rehearsal.calibration.backend.timelines.row_spans import (
    build_step_spans,
    build_waiting_spans,
    subtract,
)
from rehearsal.simulator.analyses.traces.interval_union import IntervalUnion
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    Interval,
    SpanKind,
    WorkerCollective,
    WorkerMessage,
    WorkerSpan,
    WorkerTimeline,
    WorkerUpdate,
)
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Seconds


class _Message(NamedTuple):
    """A whole message between two rows.

    Fields:
        position: Its position among those from its sender to its receiver.
        parts: The send and the receive of each bucket, shard and device.
    """

    sender: int
    receiver: int
    position: int
    parts: list[tuple[Transfer, Transfer]]

    @property
    def worker(self) -> int:
        """The worker whose steps it belongs to."""
        return self.sender if self.receiver == SERVERS else self.receiver

    @property
    def posted(self) -> Seconds:
        """When that worker began it."""
        if self.receiver == SERVERS:
            return min(send.posted for send, _ in self.parts)
        return min(receive.posted for _, receive in self.parts)


class _Average(NamedTuple):
    """A collective, with the worker and the entry of each device that has joined it."""

    workers: range
    joins: list[tuple[int, Join]]

    @property
    def start(self) -> Seconds:
        """When the last device joined."""
        return max(join.posted for _, join in self.joins)

    @property
    def end(self) -> Seconds:
        """When the last device had the result."""
        return max(join.done or join.posted for _, join in self.joins)


def build_relaxed_timeline(
    plan: ResolvedPlan, logs: Sequence[ActivityLog], period_steps: int
) -> WorkerTimeline:
    """Return the timeline of a run, given the log of each process, with the servers last."""
    run = _Run(plan, logs)
    workers = range(count_workers(plan))
    timeline = WorkerTimeline(
        noun="thread" if plan.synchronization.spec.shares_memory else "worker",
        num_servers=len(logs) - plan.world_size,
        period_steps=period_steps,
        timed=tuple(map(run.find_timed, workers)),
        spans=(
            *(span for worker in workers for span in run.list_spans(worker)),
            *run.iter_updating(),
        ),
        messages=tuple(sorted(run.iter_messages(), key=attrgetter("start"))),
        collectives=tuple(run.iter_collectives()),
        updates=tuple(run.iter_updates()),
    )
    origin = min(timed.start for timed in timeline.timed)
    return timeline.map_times(lambda time: time - origin)


class _Run:
    """The logs of all processes, with the ends of each message and collective matched."""

    def __init__(self, plan: ResolvedPlan, logs: Sequence[ActivityLog]) -> None:
        self._plan = plan
        self._logs = logs
        self._server_logs = logs[plan.world_size :]
        self._num_devices = devices_per_worker(plan)
        self._periods = [
            Interval(
                min(log.periods[0][0] for log in self._get_device_logs(worker)),
                max(log.periods[-1][1] for log in self._get_device_logs(worker)),
            )
            for worker in range(count_workers(plan))
        ]
        self._messages = self._match_messages()
        self._averages = self._match_averages()
        self._pushes = self._list_applied_pushes()
        self._holds: dict[int, list[tuple[Seconds, Seconds]]] = defaultdict(list)
        for worker, start, end in self._iter_holds():
            self._holds[worker].append((start, end))

    def _get_row(self, rank: int) -> int:
        return rank // self._num_devices if rank < self._plan.world_size else SERVERS

    def _get_device_logs(self, worker: int) -> Sequence[ActivityLog]:
        return self._logs[worker * self._num_devices : (worker + 1) * self._num_devices]

    def _is_timed(self, worker: int, time: Seconds) -> bool:
        return self._periods[worker].start <= time <= self._periods[worker].end

    def _match_messages(self) -> list[_Message]:
        """Pair the n-th send of each connection with its n-th receive, and group those by rows."""
        sends = defaultdict(list)
        receives = defaultdict(list)
        for rank, log in enumerate(self._logs):
            for send in log.sends:
                sends[rank, send.peer, send.tag].append(send)
            for receive in log.receives:
                receives[receive.peer, rank, receive.tag].append(receive)
        parts = defaultdict(list)
        for (source, destination, tag), posted in sends.items():
            rows = self._get_row(source), self._get_row(destination)
            if rows == (SERVERS, SERVERS):  # a server's backup
                continue
            for position, part in enumerate(
                zip(posted, receives[source, destination, tag], strict=False)
            ):
                parts[*rows, position].append(part)
        return [_Message(*key, each) for key, each in parts.items()]

    def _match_averages(self) -> list[_Average]:
        """Group the n-th collectives of all devices of the same workers."""
        joins = defaultdict(list)
        for rank, log in enumerate(self._logs):
            counts: dict[range, int] = defaultdict(int)
            for join in log.joins:
                workers = range(self._get_row(min(join.ranks)), self._get_row(max(join.ranks)) + 1)
                joins[workers, counts[workers]].append((self._get_row(rank), join))
                counts[workers] += 1
        averages = (_Average(workers, each) for (workers, _), each in joins.items())
        return [
            average
            for average in averages
            if any(self._is_timed(worker, join.posted) for worker, join in average.joins)
        ]

    def _list_applied_pushes(self) -> dict[int, list[AppliedPush]]:
        """Return each worker's pushes. As in the report, the first server's last bucket counts."""
        pushes = self._server_logs[0].pushes if self._server_logs else []
        last_bucket = max((push.tag for push in pushes), default=0)
        pushes_by_worker = defaultdict(list)
        for push in pushes:
            if push.tag == last_bucket:
                pushes_by_worker[push.worker].append(push)
        return pushes_by_worker

    def _iter_holds(self) -> Iterator[tuple[int, Seconds, Seconds]]:
        """Yield who was held from when to when; the end comes first if the other was early."""
        for rank, log in enumerate(self._logs):
            for worker, holds in log.holds.items():
                row = self._get_row(rank) if worker is None else worker
                yield from ((row, *hold) for hold in holds)
        for message in self._messages:
            for send, receive in message.parts:
                # On other connections, a server or a background thread answers at once.
                if send.op == "send":
                    yield message.sender, send.posted, receive.posted
                    yield message.receiver, receive.posted, send.posted
        for average in self._averages:
            yield from ((worker, join.posted, average.start) for worker, join in average.joins)

    def find_timed(self, worker: int) -> Interval:
        """Return a worker's timed periods, until the others have the result of its last average."""
        start, end = self._periods[worker]
        finished = [
            average.end
            for average in self._averages
            for member, join in average.joins
            if member == worker and join.done and join.done <= end
        ]
        return Interval(start, max([end, *finished]))

    def list_spans(self, worker: int) -> list[WorkerSpan]:
        """Return a worker's steps, as its first device saw them, and its waiting."""
        log = self._get_device_logs(worker)[0]
        blocked = IntervalUnion(log.blocked)
        lost_steps = {*log.lost_steps, *self._iter_discarded_steps(worker, log)}
        steps = []
        for index, step in enumerate(log.steps):
            if self._is_timed(worker, step[0]):
                kind: SpanKind = "lost step" if index in lost_steps else "step"
                steps += build_step_spans(worker, kind, subtract([step], blocked))
        first, last = self._periods[worker]
        holds = [(max(start, first), min(end, last)) for start, end in self._holds[worker]]
        return steps + build_waiting_spans(worker, holds, steps)

    def _iter_discarded_steps(self, worker: int, log: ActivityLog) -> Iterator[int]:
        """Yield the indices of the steps whose next push a server has discarded."""
        pushes = (
            each for each in self._messages if (each.sender, each.receiver) == (worker, SERVERS)
        )
        push_times = sorted(push.posted for push in pushes)
        for index, (start, _) in enumerate(log.steps):
            position = bisect_left(push_times, start)
            if position < len(push_times) and self._pushes[worker][position].staleness is None:
                yield index

    def _iter_timed_messages(self) -> Iterator[_Message]:
        return (each for each in self._messages if self._is_timed(each.worker, each.posted))

    def iter_messages(self) -> Iterator[WorkerMessage]:
        """Yield the pushes, pulls and sends."""
        for message in self._iter_timed_messages():
            sender, receiver, position, parts = message
            size = sum(send.size for send, _ in parts)
            # Gloo sends the first byte once both ends have posted the message.
            starts = [max(send.posted, receive.posted) for send, receive in parts]
            has_buckets = any(send.tag for send, _ in parts)
            staleness = self._pushes[sender][position].staleness if receiver == SERVERS else None
            yield WorkerMessage(
                self._name_op(message),
                sender,
                receiver,
                size,
                min(starts),
                _find_arrival(message),
                staleness,
                last_ready=max(starts) if has_buckets else None,
            )

    def _name_op(self, message: _Message) -> Pattern:
        if message.receiver == SERVERS:
            return "push"
        has_centre = "centre" in self._plan.synchronization.spec.keys
        return "pull" if message.sender == SERVERS or has_centre else "send"

    def iter_collectives(self) -> Iterator[WorkerCollective]:
        """Yield the averages; one that consists of several ops, once for each."""
        for average in self._averages:
            joins = [join for _, join in average.joins]
            for op in joins[0].sizes:
                # Each device has extrapolated from its own shard.
                size = fmean(join.sizes[op] for join in joins)
                yield WorkerCollective(op, average.workers, size, average.start, average.end)

    def iter_updates(self) -> Iterator[WorkerUpdate]:
        """Yield each gradient that counts in the measured staleness."""
        for message in self._iter_timed_messages():
            if message.receiver != SERVERS:
                continue
            worker, _, staleness, num_counted = self._pushes[message.sender][message.position]
            if staleness is not None:
                yield from [WorkerUpdate(worker, _find_arrival(message), staleness)] * num_counted

    def iter_updating(self) -> Iterator[WorkerSpan]:
        """Yield the spans in which any server applies a push."""
        first = min(periods.start for periods in self._periods)
        last = max(periods.end for periods in self._periods)
        for start, end in IntervalUnion(each for log in self._server_logs for each in log.updates):
            if first <= start <= last:
                yield WorkerSpan(SERVERS, "update", start, end)


def _find_arrival(message: _Message) -> Seconds:
    """Return when the last byte arrived; never before it left, although clocks may disagree."""
    return max(max(send.posted, receive.done or receive.posted) for send, receive in message.parts)
