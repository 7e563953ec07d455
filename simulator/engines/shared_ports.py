"""Simulate a step whose ops share the ports of a non-blocking switch.

The ops slow down as `port_sharing.py` describes. With equal weights, that is also exact for a pass
whose many short messages meet one at random times.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence

from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.event import StepSimulation
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes
from rehearsal.simulator.engines.port_sharing import PortLoads, PortSharing
from rehearsal.units import Count, Ratio, Seconds


def iter_overloads(graph: OpGraph, times: OpTimes, loads: PortLoads) -> Iterator[Seconds]:
    """Yield the time that each port lacks for ops that run at `times`."""
    ops_by_port: dict[Hashable, list[int]] = defaultdict(list)
    for op_index, op_loads in loads.items():
        for port in op_loads:
            ops_by_port[port].append(op_index)
    ends = times.end
    for port, ops in ops_by_port.items():
        changes = [(ends[op] - graph.device_time[op], loads[op][port]) for op in ops]
        changes += [(ends[op], -loads[op][port]) for op in ops]
        overload = total_load = last_time = 0.0
        for time, change in sorted(changes):
            if total_load > 1:
                overload += (total_load - 1) * (time - last_time)
            total_load = total_load + change
            last_time = time
        yield overload


class SharedPortSimulation(StepSimulation):
    """A step in which an op ends once its own time has passed and its bytes are through.

    Fields:
        delays: How much longer each op took than it would have alone.
        _progress: The expected end of each running transfer, and its slowdown.
        _first_end: When the first of an op's two ends came.
    """

    __slots__ = ("_first_end", "_loads", "_ports", "_progress", "delays")

    def __init__(self, graph: OpGraph, loads: PortLoads, weights: Sequence[Count]) -> None:
        """Prepare a step whose ops have `weights`, such as their connections per rank."""
        super().__init__(Clock(), graph, {})
        self._loads = loads
        self._ports = PortSharing(loads, weights)
        self._progress: dict[int, tuple[Seconds, Ratio]] = {}
        self._first_end: dict[int, Seconds] = {}
        self.delays: dict[int, Seconds] = {}

    @override
    def start_op(self, op_index: int) -> None:
        super().start_op(op_index)
        if op_index in self._loads:
            launch_time = self.end_if_idle[op_index] - self.device_time[op_index]
            start_time = max(self.clock.now, self.host_start[op_index] + launch_time)
            self.clock.call_at(start_time, self._start_transfer, op_index)

    @override
    def record_end(self, op_index: int) -> None:
        if op_index in self._loads and op_index not in self._first_end:
            self._first_end[op_index] = self.clock.now
        else:
            super().record_end(op_index)

    def _start_transfer(self, op_index: int) -> None:
        if self.overlap_tracker is not None:
            self.overlap_tracker.start_message(op_index)
        self._set_end(op_index, self.clock.now + self.device_time[op_index], 1.0)
        self._move_ends(self._ports.add(op_index))

    def _set_end(self, op_index: int, end: Seconds, slowdown: Ratio) -> None:
        self._progress[op_index] = end, slowdown
        self.clock.call_at(end, self._end_transfer, op_index)

    def _end_transfer(self, op_index: int) -> None:
        now = self.clock.now
        if op_index not in self._progress or self._progress[op_index][0] > now:
            return  # its end has moved
        del self._progress[op_index]
        self._move_ends(self._ports.remove(op_index))
        self.delays[op_index] = now - self._first_end.get(op_index, now)
        (self.overlap_tracker.end_message if self.overlap_tracker else self.end_op)(op_index)

    def _move_ends(self, ops: Iterable[int]) -> None:
        """Move the ends of some transfers, whose speed may have changed."""
        for op_index in ops:
            slowdown = self._ports.get_slowdown(op_index)
            end, old_slowdown = self._progress[op_index]
            if slowdown != old_slowdown:
                now = self.clock.now
                self._set_end(op_index, now + (end - now) * slowdown / old_slowdown, slowdown)
