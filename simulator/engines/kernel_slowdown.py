"""Kernel slowdown in the event engine, from overlapped messages and shared CPU cores.

A compute op ends at its nominal time unless a message of its rank is in flight. When the first such
message starts or the last one ends, the op's progress is recorded and the rest continues at a new
rate. A postponed end is checked again when the clock reaches the old end time.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.op_graph import OpGraph, OverlapModel
from rehearsal.units import Count, Ratio, Seconds

NO_OP = -1
_FINISHED = -1.0

_MIN_KERNEL_CORE_FRACTION: Ratio = 0.5


class OverlapTracker:
    """Tracks the messages in flight and the compute ops that they slow down.

    Lists are indexed by op unless noted.

    Fields:
        _num_in_flight, _running_op: Messages in flight and running compute op, by rank.
        _message_end: End of each rank's only message, if known.
        _nominal_end: End time without any slowdown.
        _expected_end: End time at the current rate; negative once the op has ended.
        _next_check: When `check_completion` is next scheduled.
        _remaining_time: Device time left at full rate, as of `_last_update`.
    """

    __slots__ = (
        "_clock",
        "_expected_end",
        "_is_message",
        "_last_update",
        "_message_end",
        "_next_check",
        "_nominal_end",
        "_num_in_flight",
        "_on_op_end",
        "_ranks",
        "_rate",
        "_remaining_time",
        "_running_op",
        "_slowdown",
        "compute_fraction",
        "contention_delay",
        "overlap_delay",
    )

    def __init__(
        self, clock: Clock, graph: OpGraph, overlap: OverlapModel, on_op_end: Callable[[int], None]
    ) -> None:
        """Prepare for a step; `on_op_end` is called with the index of each ended op."""
        self._clock = clock
        self._on_op_end = on_op_end
        self._ranks = graph.ranks
        self._slowdown = overlap.slowdown
        self.compute_fraction = overlap.compute_fraction
        self._is_message = overlap.is_message
        self._num_in_flight = [0] * len(graph.ops_by_rank)
        self._message_end = [inf] * len(graph.ops_by_rank)
        self._running_op = [NO_OP] * len(graph.ops_by_rank)
        num_ops = len(graph.device_time)
        self._remaining_time = list(graph.device_time)
        self._rate = [1.0] * num_ops
        self._last_update = [0.0] * num_ops
        self._nominal_end = [0.0] * num_ops
        self._expected_end = [0.0] * num_ops
        self._next_check = [inf] * num_ops
        self.overlap_delay: dict[int, Seconds] = {}
        self.contention_delay: dict[int, Seconds] = {}

    def start_compute(self, op_index: int, start_time: Seconds, end_time: Seconds) -> None:
        """Start a compute op, now or later, that ends at `end_time` without slowdown."""
        self._last_update[op_index] = start_time
        self._nominal_end[op_index] = self._expected_end[op_index] = end_time
        ranks = self._ranks[op_index]
        slowdown = 0.0
        for rank in ranks:
            self._running_op[rank] = op_index
            if self._num_in_flight[rank]:
                slowdown = self._slowdown
        if not slowdown:
            self._next_check[op_index] = end_time
            self._clock.call_at(end_time, self.check_completion, op_index)
        elif len(ranks) == 1 and self._message_end[ranks[0]] <= end_time:
            # No check is needed: the message ends first, and its end updates the op.
            self._rate[op_index] = rate = 1.0 / (1.0 + slowdown * self.compute_fraction[op_index])
            slowed_end = start_time + self._remaining_time[op_index] / rate
            self._expected_end[op_index] = max(slowed_end, end_time)
        else:
            self.update_rate(op_index, slowdown)
            self.schedule_check(op_index)

    def check_completion(self, op_index: int) -> None:
        """End a compute op if its expected end has come; otherwise check again at that time."""
        now = self._clock.now
        expected_end = self._expected_end[op_index]
        if expected_end > now:
            if self._next_check[op_index] <= now:  # otherwise a check is already pending
                self._next_check[op_index] = expected_end
                self._clock.call_at(expected_end, self.check_completion, op_index)
        elif expected_end != _FINISHED:
            self._expected_end[op_index] = _FINISHED
            for rank in self._ranks[op_index]:
                self._running_op[rank] = NO_OP
            if expected_end > self._nominal_end[op_index]:
                self.overlap_delay[op_index] = expected_end - self._nominal_end[op_index]
            self._on_op_end(op_index)

    def schedule_check(self, op_index: int) -> None:
        """Schedule a completion check at an op's expected end, unless one comes earlier."""
        expected_end = self._expected_end[op_index]
        if expected_end < self._next_check[op_index]:
            self._next_check[op_index] = expected_end
            self._clock.call_at(expected_end, self.check_completion, op_index)

    def start_message(self, op_index: int, end_time: Seconds = inf) -> None:
        """Slow the kernels on the ranks of a message that starts now."""
        if self._is_message[op_index]:
            num_in_flight = self._num_in_flight
            running_op = self._running_op
            for rank in self._ranks[op_index]:
                num_in_flight[rank] += 1
                # The slowdown is the same for any number of messages, so only the first counts.
                if num_in_flight[rank] == 1:
                    self._message_end[rank] = end_time
                    if running_op[rank] != NO_OP:
                        self.update_rate(running_op[rank], self._slowdown)

    def end_message(self, op_index: int) -> None:
        """End a message, and speed up the kernels on its ranks."""
        if self._is_message[op_index]:
            num_in_flight = self._num_in_flight
            running_op = self._running_op
            for rank in self._ranks[op_index]:
                num_in_flight[rank] -= 1
                compute_op = running_op[rank]
                if num_in_flight[rank]:
                    self._message_end[rank] = inf
                    if compute_op != NO_OP:
                        self.schedule_check(compute_op)
                elif compute_op != NO_OP:
                    is_single_rank = len(self._ranks[compute_op]) == 1
                    slowdown = 0.0 if is_single_rank else self.current_slowdown(compute_op)
                    self.update_rate(compute_op, slowdown)
        self._on_op_end(op_index)

    def current_slowdown(self, op_index: int) -> Ratio:
        """Return the slowdown of an op's kernels from the messages now in flight."""
        for rank in self._ranks[op_index]:
            if self._num_in_flight[rank]:
                return self._slowdown
        return 0.0

    def update_rate(self, op_index: int, slowdown: Ratio) -> None:
        """Record a compute op's progress so far, and run the rest with the new `slowdown`."""
        rate = 1.0 / (1.0 + slowdown * self.compute_fraction[op_index])
        old_rate = self._rate[op_index]
        if rate == old_rate:
            self.schedule_check(op_index)
            return
        now = self._clock.now
        last_update = self._last_update[op_index]
        if now > last_update:
            remaining_time = self._remaining_time[op_index] - (now - last_update) * old_rate
            if remaining_time < 0.0:  # noqa: PLR1730 - faster than max
                remaining_time = 0.0
            self._remaining_time[op_index] = remaining_time
            self._last_update[op_index] = last_update = now
        else:
            remaining_time = self._remaining_time[op_index]
        self._rate[op_index] = rate
        expected_end = last_update + remaining_time / rate
        if expected_end < self._nominal_end[op_index]:  # noqa: PLR1730 - faster than max
            expected_end = self._nominal_end[op_index]
        self._expected_end[op_index] = expected_end
        if expected_end < self._next_check[op_index]:
            self._next_check[op_index] = expected_end
            self._clock.call_at(expected_end, self.check_completion, op_index)


class SharedCoreTracker(OverlapTracker):
    """An `OverlapTracker` for ranks that share CPU cores.

    All running kernels change their rate whenever a compute op starts or ends, or the CPU demand of
    messages changes.

    Limits: cores are shared evenly, as by a scheduler with short time slices. A kernel that is
    launched late holds its cores from the end of its predecessors. Messages get the cores that they
    need at once, up to half of all, and are never slowed: their threads mostly sleep, and the
    operating system forwards the data.

    Fields:
        _running: For each running compute op, its rate with dedicated cores and its delay from core
            contention so far.
    """

    __slots__ = ("_free_cores", "_is_rebalance_pending", "_num_cores", "_running")

    def __init__(
        self, clock: Clock, graph: OpGraph, overlap: OverlapModel, on_op_end: Callable[[int], None]
    ) -> None:
        super().__init__(clock, graph, overlap, on_op_end)
        self._num_cores = self._free_cores = overlap.shared_cores
        self._is_rebalance_pending = False
        self._running: dict[int, tuple[Ratio, Seconds]] = {}

    @override
    def start_compute(self, op_index: int, start_time: Seconds, end_time: Seconds) -> None:
        self._running[op_index] = (1.0, 0.0)
        super().start_compute(op_index, start_time, end_time)
        self._schedule_rebalance()

    @override
    def start_message(self, op_index: int, end_time: Seconds = inf) -> None:
        super().start_message(op_index)  # no end time: other ops can change the rate earlier

    @override
    def check_completion(self, op_index: int) -> None:
        if op_index in self._running and self._expected_end[op_index] <= self._clock.now:
            self._accrue_contention(op_index)
            _, contention_delay = self._running.pop(op_index)
            # Read the delay first: the base class overwrites the expected end.
            total_delay = self._expected_end[op_index] - self._nominal_end[op_index]
            super().check_completion(op_index)
            if total_delay > 0:
                # Gaps between launches absorb part of the time that kernels lose.
                contention_delay = min(contention_delay, total_delay)
                self.contention_delay[op_index] = contention_delay
                self.overlap_delay[op_index] = total_delay - contention_delay
            self._schedule_rebalance()
        else:
            super().check_completion(op_index)

    @override
    def update_rate(self, op_index: int, slowdown: Ratio) -> None:
        time_slicing_slowdown = max(1.0, len(self._running) / self._free_cores)
        total_slowdown = (1.0 + slowdown) * time_slicing_slowdown - 1.0
        compute_fraction = self.compute_fraction[op_index]
        if self._rate[op_index] != 1.0 / (1.0 + total_slowdown * compute_fraction):
            self._accrue_contention(op_index)
            _, contention_delay = self._running[op_index]
            self._running[op_index] = (1.0 / (1.0 + slowdown * compute_fraction), contention_delay)
            super().update_rate(op_index, total_slowdown)

    def set_cpu_demand(self, busy_cores: Count) -> None:
        """Set the cores that messages in flight occupy, and give kernels the remainder."""
        free_cores = max(self._num_cores - busy_cores, _MIN_KERNEL_CORE_FRACTION * self._num_cores)
        if free_cores != self._free_cores:
            self._free_cores = free_cores
            self._schedule_rebalance()

    def _accrue_contention(self, op_index: int) -> None:
        """Add the delay from core contention since the op's last rate change."""
        elapsed = self._clock.now - self._last_update[op_index]
        if elapsed > 0:
            dedicated_rate, contention_delay = self._running[op_index]
            contention_delay += elapsed * (1.0 - self._rate[op_index] / dedicated_rate)
            self._running[op_index] = (dedicated_rate, contention_delay)

    def _schedule_rebalance(self) -> None:
        """Schedule one update of all running ops' rates after this instant's other events.

        Symmetric ranks start and end together, so updating per event would be quadratic.
        """
        if not self._is_rebalance_pending:
            self._is_rebalance_pending = True
            self._clock.call(0.0, self._rebalance, None)

    def _rebalance(self, _: None) -> None:
        self._is_rebalance_pending = False
        for op_index in self._running:
            self.update_rate(op_index, self.current_slowdown(op_index))
