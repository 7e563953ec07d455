"""Slowdown of kernels when ranks share CPU cores.

All running kernels change their rate whenever a compute op starts or ends, or the CPU demand of
messages changes.

Limits: cores are shared evenly, as by a scheduler with short time slices. A kernel that is launched
late holds its cores from the end of its predecessors. Messages get the cores that they need at
once, up to half of all, and are never slowed: their threads mostly sleep, and the operating system
forwards the data.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.graph import OpGraph, OverlapModel
from rehearsal.simulator.engines.slowdown import OverlapTracker
from rehearsal.topologies.units import Count, Ratio, Seconds

_MIN_KERNEL_CORE_FRACTION: Ratio = 0.5


class SharedCoreTracker(OverlapTracker):
    """An `OverlapTracker` for ranks that share CPU cores.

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
                self.contention_delay[op_index] = contention_delay
                self.overlap_delay[op_index] = total_delay - contention_delay
            self._schedule_rebalance()
        else:
            super().check_completion(op_index)

    @override
    def update_rate(self, op_index: int, slowdown: Ratio) -> None:
        time_slicing = max(1.0, len(self._running) / self._free_cores)
        total_slowdown = (1.0 + slowdown) * time_slicing - 1.0
        compute_fraction = self.compute_fraction[op_index]
        if self._rate[op_index] != 1.0 / (1.0 + total_slowdown * compute_fraction):
            self._accrue_contention(op_index)
            _, contention_delay = self._running[op_index]
            self._running[op_index] = (1.0 / (1.0 + slowdown * compute_fraction), contention_delay)
            super().update_rate(op_index, total_slowdown)

    def set_cpu_demand(self, busy_cores: Count) -> None:
        """Give kernels the cores that messages in flight leave free."""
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
        """Update all rates once, after all other events of this instant.

        Symmetric ranks start and end together, so updating per event would be quadratic.
        """
        if not self._is_rebalance_pending:
            self._is_rebalance_pending = True
            self._clock.call(0.0, self._rebalance, None)

    def _rebalance(self, _: None) -> None:
        self._is_rebalance_pending = False
        for op_index in self._running:
            self.update_rate(op_index, self.current_slowdown(op_index))
