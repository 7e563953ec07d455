"""The log of a simulation's spans and messages, which is kept only for a `WorkerTimeline`.

Schemes do not write to it. Their workers, servers, averages and neighbour exchanges do.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from math import fsum

import simpy
from typing_extensions import override

from rehearsal.simulator.prediction.workers.push_chunks import PushChunk
from rehearsal.simulator.prediction.workers.shared_links import SharedLinks
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    Interval,
    WorkerCollective,
    WorkerMessage,
    WorkerSpan,
    WorkerUpdate,
)
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, Count, Seconds

_Connection = tuple[Pattern, int, int]  # with the sender and the receiver


class WorkerLog:
    """The messages of a simulation so far, and the work of its servers."""

    def __init__(self, env: simpy.Environment) -> None:
        self._env = env
        self.messages: list[WorkerMessage] = []
        self.collectives: list[WorkerCollective] = []
        self._server_work: list[list[Seconds]] = []  # the start and end of each busy interval
        self._unfinished: dict[_Connection, tuple[Seconds, Bytes]] = {}  # start and size so far
        self._last_end: dict[_Connection, Seconds] = defaultdict(float)

    def add_message(
        self, op: Pattern, sender: int, receiver: int, size: Bytes, start: Seconds
    ) -> None:
        """Add a message between two workers that arrives now."""
        self.messages.append(WorkerMessage(op, sender, receiver, size, start, self._env.now))

    def add_collective(self, op: Pattern, workers: range, size: Bytes, start: Seconds) -> None:
        """Add a collective that ends now. A lone worker sends nothing."""
        if len(workers) > 1:
            self.collectives.append(WorkerCollective(op, workers, size, start, self._env.now))

    def add_chunk(
        self, connection: _Connection, chunk: PushChunk, size: Bytes, ready: Seconds, end: Seconds
    ) -> None:
        """Add a part of a push or pull, given when it was ready and when it arrives."""
        if chunk.position == 0:
            start = max(ready, self._last_end[connection])
        else:
            start, earlier_size = self._unfinished.pop(connection)
            size += earlier_size
        if not chunk.is_last:
            self._unfinished[connection] = start, size
            return
        last_ready = max(ready, start) if chunk.position else None
        self.messages.append(WorkerMessage(*connection, size, start, end, None, last_ready))
        self._last_end[connection] = end

    def add_server_work(self, start: Seconds, end: Seconds) -> None:
        """Add a task of the servers, to the span of the last one if they were still busy."""
        if self._server_work and self._server_work[-1][1] >= start:
            self._server_work[-1][1] = end
        else:
            self._server_work.append([start, end])

    def list_server_spans(self) -> list[WorkerSpan]:
        """Return when the servers were busy."""
        return [WorkerSpan(SERVERS, "update", start, end) for start, end in self._server_work]


class LoggedWorker(SimulatedWorker):
    """A worker that keeps each interval and gradient that it counts.

    Fields:
        spans: Its steps and waits, in order.
        push_staleness: For each of its pushes, that of the stalest gradient; None if discarded.
    """

    def __init__(
        self, env: simpy.Environment, index: int, step_times: Iterator[Seconds], warmup_steps: int
    ) -> None:
        super().__init__(env, index, step_times, warmup_steps)
        self.spans: list[WorkerSpan] = []
        self.push_staleness: list[int | None] = []
        self._updates: list[WorkerUpdate] = []
        self._timed_updates = slice(0, 0)
        self._drawn_times: list[Seconds] = []
        self._last_step = 0  # its index in `spans`

    @property
    def timed(self) -> Interval:
        """The periods from which the worker's rates are measured."""
        assert self._first_snapshot is not None
        assert self._last_snapshot is not None
        return Interval(self._first_snapshot.time, self._last_snapshot.time)

    @property
    def logged_until(self) -> Seconds:
        """The end of the worker's last span."""
        return self.spans[-1].end if self.spans else 0.0

    @property
    def timed_updates(self) -> list[WorkerUpdate]:
        """The updates in those periods."""
        return self._updates[self._timed_updates]

    @override
    def _draw_duration(self, steps: int) -> Seconds:
        if self.is_noiseless:
            return super()._draw_duration(steps)
        self._drawn_times = list(islice(self._step_times, steps))
        return fsum(self._drawn_times)

    @override
    def _run_steps(self, steps: Count, duration: Seconds) -> simpy.Event:
        start = self._env.now
        end = start + duration
        # Steps of random length have a span each, or a pause would be spread over all of them.
        own_times = self._drawn_times[: int(steps) - 1]
        self._drawn_times = []
        for step_time in own_times:
            self.spans.append(WorkerSpan(self.index, "step", start, start + step_time, 1))
            start += step_time
        self._last_step = len(self.spans)
        self.spans.append(WorkerSpan(self.index, "step", start, end, steps - len(own_times)))
        return super()._run_steps(steps, duration)

    @override
    def record_wait(self, wait_start: Seconds) -> None:
        super().record_wait(wait_start)
        if wait_start < self._env.now:
            self.spans.append(WorkerSpan(self.index, "waiting", wait_start, self._env.now))

    @override
    def record_staleness(self, staleness: int) -> None:
        super().record_staleness(staleness)
        now = self._env.now
        # The gradients of one push take effect at the same time.
        if self._updates and self._updates[-1].time == now:
            self.push_staleness[-1] = max(self.push_staleness[-1] or 0, staleness)
        else:
            self.push_staleness.append(staleness)
        self._updates.append(WorkerUpdate(self.index, now, staleness))

    @override
    def record_lost_step(self) -> None:
        super().record_lost_step()
        self.push_staleness.append(None)
        self.spans[self._last_step] = self.spans[self._last_step]._replace(kind="lost step")

    @override
    def abort_step(self, links: SharedLinks) -> None:
        super().abort_step(links)
        span = self.spans[self._last_step]
        end = min(self._env.now, span.end)
        steps = span.steps * (end - span.start) / (span.end - span.start)
        del self.spans[self._last_step]
        if steps:
            self.spans.append(WorkerSpan(self.index, "lost step", span.start, end, steps))

    @override
    def end_period(self) -> None:
        was_warm = self.is_warm
        super().end_period()
        first = self._timed_updates.start if was_warm else len(self._updates)
        self._timed_updates = slice(first, len(self._updates))
