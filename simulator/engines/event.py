"""The discrete-event engine, which simulates the op graph on a SimPy clock.

An op starts once its predecessors have ended and its host has launched it. Its end time can still
change while it runs. A message on a simulated network ends when it arrives, and kernels slow down
while their rank communicates or shares its CPU cores.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import inf
from operator import not_

from rehearsal.simulator.engines.clock import Callback, Clock
from rehearsal.simulator.engines.kernel_slowdown import OverlapTracker, SharedCoreTracker
from rehearsal.simulator.engines.op_dependencies import MessageBurst
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes, OverlapModel
from rehearsal.units import Ratio, Seconds

_TIME_TOLERANCE: Ratio = 1e-13  # relative to the step time

SendFn = Callable[[Callback, int], None]
"""Starts the message of an op, and calls the callback with the op's index when it arrives."""


def simulate_events(graph: OpGraph) -> OpTimes:
    """Simulate an op graph and return each op's ready and end time; -1 if deadlocked.

    If each rank's kernels and messages wait for each other, a faster simulation without overlap
    slowdown runs first. Its result is returned if no kernel overlaps a message.
    """
    overlap = graph.overlap
    if overlap is not None and overlap.is_serialized and overlap.shared_cores == inf:
        times = run_event_loop(replace(graph, overlap=None))
        if not has_overlap(graph, times.ready, times.host_start, times.end, overlap):
            return times
    return run_event_loop(graph)


def run_event_loop(graph: OpGraph) -> OpTimes:
    """Simulate every event of an op graph on a clock of its own."""
    simulation = StepSimulation(Clock(), graph, {})
    simulation.start()
    simulation.clock.run_all()
    return simulation.finish()


def has_overlap(
    graph: OpGraph,
    ready: Sequence[Seconds],
    host_start: Sequence[Seconds],
    end: Sequence[Seconds],
    overlap: OverlapModel,
) -> bool:
    """Return whether any message overlaps a kernel of its rank.

    The times are those without overlap slowdown. If nothing overlaps, they are final.
    """
    if overlap.is_serialized and all(
        _is_burst_exposed(burst, ready, end) for burst in overlap.message_bursts
    ):
        return False
    device_time = graph.device_time
    tolerance = _TIME_TOLERANCE * max(end, default=0.0)
    for rank_ops in graph.ops_by_rank:
        # Shrink the intervals, so that a message that merely touches a kernel is no overlap.
        message_intervals = sorted(
            (end[i] - device_time[i] + tolerance, end[i] - tolerance)
            for i in rank_ops
            if overlap.is_message[i] and device_time[i] > 0
        )
        if not message_intervals:
            continue
        message_intervals.append((inf, inf))  # a sentinel, so that `next` never fails
        remaining_intervals = iter(message_intervals)
        message_start, message_end = next(remaining_intervals)
        for op_index in rank_ops:
            if overlap.compute_fraction[op_index]:
                start_time = max(ready[op_index], host_start[op_index])
                while message_end <= start_time:
                    message_start, message_end = next(remaining_intervals)
                if message_start < end[op_index]:
                    return True
    return False


def _is_burst_exposed(
    burst: MessageBurst, ready: Sequence[Seconds], end: Sequence[Seconds]
) -> bool:
    """Return whether consecutive messages overlap neither the kernel before nor after."""
    previous_kernel_end = 0.0 if burst.previous_kernel is None else end[burst.previous_kernel]
    next_kernel_ready = inf if burst.next_kernel is None else ready[burst.next_kernel]
    return all(
        ready[i] >= previous_kernel_end and end[i] <= next_kernel_ready for i in burst.messages
    )


class StepSimulation:
    """The discrete-event simulation of one training step, on a possibly shared clock.

    The graph's lists are also stored as attributes, which saves a lookup per event.
    """

    __slots__ = (
        "arrivals",
        "blocks_host",
        "clock",
        "device_time",
        "end",
        "end_if_idle",
        "end_op",
        "graph",
        "host_free",
        "host_start",
        "network_time",
        "num_open_sinks",
        "num_pending",
        "on_complete",
        "overlap_tracker",
        "program_counter",
        "ready",
        "send_fns",
        "successors",
    )

    def __init__(
        self,
        clock: Clock,
        graph: OpGraph,
        send_fns: Mapping[int, SendFn],
        on_complete: Callable[[], None] | None = None,
    ) -> None:
        """Prepare to simulate a step.

        Args:
            send_fns: By op index, the function that sends the op's message over the simulated
                network. It is called when the op would otherwise end.
            on_complete: Called when the last op has ended.
        """
        self.clock = clock
        self.graph = graph
        self.send_fns = send_fns
        self.on_complete = on_complete
        self.num_open_sinks = sum(map(not_, graph.successors)) if on_complete else 0
        self.device_time = graph.device_time
        self.end_if_idle = graph.end_if_idle
        self.successors = graph.successors
        self.blocks_host = graph.blocks_host
        self.arrivals = graph.arrivals
        self.num_pending = graph.count_dependencies()
        now = clock.now
        self.ready = [now] * len(graph.device_time)
        # An op that never ends keeps its negative end time, which signals a deadlock.
        self.end = [-1.0] * len(graph.device_time)
        self.host_start = [now] * len(graph.device_time)
        self.host_free = [now] * len(graph.ops_by_rank)
        self.program_counter = [0] * len(graph.ops_by_rank)
        self.network_time: dict[int, Seconds] = {}
        self.end_op = self.record_end if on_complete is None else self.record_end_and_count
        overlap = graph.overlap
        self.overlap_tracker: OverlapTracker | None = None
        if overlap is not None:
            tracker_class = OverlapTracker if overlap.shared_cores == inf else SharedCoreTracker
            self.overlap_tracker = tracker_class(clock, graph, overlap, self.end_op)

    def start(self) -> None:
        """Start launching ops on all ranks."""
        for rank in range(len(self.graph.ops_by_rank)):
            self.launch_ops(rank)

    def finish(self) -> OpTimes:
        """Return the ready, launch and end times of all ops. The simulation cannot go on."""
        tracker = self.overlap_tracker
        # These refer back to the simulation. Its lists would outlive it, until the garbage
        # collector runs again at the end of a search.
        del self.end_op, self.overlap_tracker
        return OpTimes(
            self.ready,
            self.end,
            self.network_time,
            {} if tracker is None else tracker.overlap_delay,
            {} if tracker is None else tracker.contention_delay,
            self.host_start,
        )

    def launch_ops(self, rank: int) -> None:
        """Let a rank's host launch ops until it reaches one that blocks it."""
        graph = self.graph
        num_pending = self.num_pending
        host_start = self.host_start
        rank_ops = graph.ops_by_rank[rank]
        position = self.program_counter[rank]
        free_time = self.host_free[rank]
        blocks_host = self.blocks_host
        host_time = graph.host_time
        num_ops = len(rank_ops)
        while position < num_ops:
            op_index = rank_ops[position]
            num_pending[op_index] -= 1
            if blocks_host[op_index]:
                self.program_counter[rank] = position
                self.host_free[rank] = free_time
                if num_pending[op_index] == 0:
                    self.start_op(op_index)
                return
            if free_time > host_start[op_index]:  # noqa: PLR1730 - faster than max
                host_start[op_index] = free_time
            free_time += host_time[op_index]
            position += 1
            if num_pending[op_index] == 0:
                self.start_op(op_index)
        self.program_counter[rank] = position
        self.host_free[rank] = free_time

    def start_op(self, op_index: int) -> None:
        """Start an op now and schedule its end."""
        blocks_host = self.blocks_host[op_index]
        launch_time = (
            self.launch_blocking_op(op_index) if blocks_host else self.host_start[op_index]
        )
        ready_time = self.ready[op_index]
        device_time = self.device_time[op_index]
        end_time = ready_time + device_time
        launch_bound_end = launch_time + self.end_if_idle[op_index]
        if launch_bound_end > end_time:  # noqa: PLR1730 - faster than max
            end_time = launch_bound_end
        overlap_tracker = self.overlap_tracker
        if op_index in self.send_fns:
            self.clock.call_at(end_time, self.send, op_index)
        elif overlap_tracker is None:
            self.clock.call_at(end_time, self.end_op, op_index)
        elif overlap_tracker.compute_fraction[op_index]:
            start_time = launch_time if launch_time > ready_time else ready_time  # noqa: FURB136
            overlap_tracker.start_compute(op_index, start_time, end_time)
        elif device_time:
            self.clock.call_at(end_time, overlap_tracker.end_message, op_index)
            # A message is in flight for the last `device_time` seconds of its op.
            start_time = end_time - device_time
            if start_time > self.clock.now:
                self.clock.call_at(start_time, overlap_tracker.start_message, op_index)
            else:
                overlap_tracker.start_message(op_index, end_time)
        else:
            self.clock.call_at(end_time, self.end_op, op_index)
        if blocks_host:
            for rank in self.graph.ranks[op_index]:
                self.launch_ops(rank)

    def send(self, op_index: int) -> None:
        """Hand an op's message to the network; the op ends when it arrives."""
        self.network_time[op_index] = -self.clock.now
        if self.overlap_tracker is not None:
            self.overlap_tracker.start_message(op_index)
        self.send_fns[op_index](self.on_arrival, op_index)

    def on_arrival(self, op_index: int) -> None:
        """End an op whose message has arrived."""
        self.network_time[op_index] += self.clock.now
        if self.overlap_tracker is not None:
            self.overlap_tracker.end_message(op_index)
        else:
            self.end_op(op_index)

    def record_end_and_count(self, op_index: int) -> None:
        """End an op, and complete the step if it was the last op without successors."""
        self.record_end(op_index)
        # Every other op precedes a sink, so counting sinks is enough.
        if not self.successors[op_index]:
            self.num_open_sinks -= 1
            if not self.num_open_sinks and self.on_complete:
                self.on_complete()

    def launch_blocking_op(self, op_index: int) -> float:
        """Return a host-blocking op's launch time, and mark its hosts busy launching it."""
        graph = self.graph
        host_free = self.host_free
        program_counter = self.program_counter
        ranks = graph.ranks[op_index]
        launch_time = self.ready[op_index]
        for rank in ranks:
            if host_free[rank] > launch_time:  # noqa: PLR1730 - faster than max
                launch_time = host_free[rank]
        for rank in ranks:
            host_free[rank] = launch_time + graph.host_time[op_index]
            program_counter[rank] += 1
        self.host_start[op_index] = launch_time
        return launch_time

    def record_end(self, op_index: int) -> None:
        """Record an op's end and start the successors that waited only for it."""
        num_pending = self.num_pending
        ready = self.ready
        now = self.end[op_index] = self.clock.now
        if op_index in self.arrivals:
            for receiver, flight_time in self.arrivals[op_index]:
                num_pending[receiver] += 1
                self.clock.call_at(now + flight_time, self.receive, receiver)
        for successor in self.successors[op_index]:
            # The clock only advances, so the last predecessor to end is also the latest.
            ready[successor] = now
            num_remaining = num_pending[successor] - 1
            num_pending[successor] = num_remaining
            if num_remaining == 0:
                self.start_op(successor)

    def receive(self, op_index: int) -> None:
        """Record that a send to an op has arrived, and start the op if it waited only for that."""
        self.ready[op_index] = self.clock.now
        self.num_pending[op_index] -= 1
        if self.num_pending[op_index] == 0:
            self.start_op(op_index)
