"""Simulate a step whose ops share the ports of a non-blocking switch.

An op has a load on each port that it uses: the fraction of the port's capacity that it needs at
full speed. Where the loads add up to more than 1, the ops slow down until they fit, at speeds in
proportion to their weights. What an op cannot use at one port, because another slows it more, goes
to the others: this is weighted max-min fairness. With equal weights, it is also exact for a pass
whose many short messages meet one at random times.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence

from typing_extensions import override

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.event import StepSimulation
from rehearsal.simulator.engines.op_graph import OpGraph, OpTimes
from rehearsal.units import Count, Ratio, Seconds

PortLoads = Mapping[int, Mapping[Hashable, Ratio]]
"""The load on each port, by the index of each op that uses any."""


def measure_overload(graph: OpGraph, times: OpTimes, loads: PortLoads) -> Seconds:
    """Return the most time that any port lacks for ops that run at `times`."""
    changes: dict[Hashable, list[tuple[Seconds, Ratio]]] = defaultdict(list)
    for op_index, op_loads in loads.items():
        end = times.end[op_index]
        for port, load in op_loads.items():
            changes[port] += (end - graph.device_time[op_index], load), (end, -load)
    overloads = [0.0]
    for port_changes in changes.values():
        overload = total_load = last_time = 0.0
        for time, change in sorted(port_changes):
            if total_load > 1:
                overload += (total_load - 1) * (time - last_time)
            total_load = total_load + change
            last_time = time
        overloads.append(overload)
    return max(overloads)


class SharedPortSimulation(StepSimulation):
    """A step in which an op ends once its own time has passed and its bytes are through.

    Fields:
        delays: How much longer each op took than it would have alone.
        _users: The load of each running transfer, by port.
        _progress: The expected end of each running transfer, and its slowdown.
        _first_end: When the first of an op's two ends came.
    """

    __slots__ = ("_first_end", "_loads", "_progress", "_users", "_weights", "delays")

    def __init__(self, graph: OpGraph, loads: PortLoads, weights: Sequence[Count]) -> None:
        """Prepare a step whose ops have `weights`, such as their connections per rank."""
        super().__init__(Clock(), graph, {})
        self._loads = loads
        self._weights = weights
        self._users: dict[Hashable, dict[int, Ratio]] = defaultdict(dict)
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
        for port, load in self._loads[op_index].items():
            self._users[port][op_index] = load
        self._set_end(op_index, self.clock.now + self.device_time[op_index], 1.0)
        self._update_slowdowns(op_index)

    def _set_end(self, op_index: int, end: Seconds, slowdown: Ratio) -> None:
        self._progress[op_index] = end, slowdown
        self.clock.call_at(end, self._end_transfer, op_index)

    def _end_transfer(self, op_index: int) -> None:
        if op_index not in self._progress or self._progress[op_index][0] > self.clock.now:
            return  # its end has moved
        del self._progress[op_index]
        for port in self._loads[op_index]:
            del self._users[port][op_index]
        self._update_slowdowns(op_index)
        self.delays[op_index] = self.clock.now - self._first_end.get(op_index, self.clock.now)
        (self.overlap_tracker.end_message if self.overlap_tracker else self.end_op)(op_index)

    def _update_slowdowns(self, changed_op: int) -> None:
        """Move the ends of the transfers whose speed depends on one that starts or ends now."""
        now = self.clock.now
        ops, overloaded_ports = self._find_contenders(changed_op)
        slowdowns = self._share_ports(overloaded_ports)
        for op_index in ops:
            slowdown = slowdowns.get(op_index, 1.0)
            end, old_slowdown = self._progress[op_index]
            if slowdown != old_slowdown:
                self._set_end(op_index, now + (end - now) * slowdown / old_slowdown, slowdown)

    def _find_contenders(self, changed_op: int) -> tuple[set[int], list[Hashable]]:
        """Return the transfers that overloaded ports connect to an op's ports, and those ports."""
        own_ports = self._loads[changed_op]
        waiting = list(own_ports)
        seen = set(own_ports)
        ops: set[int] = set()
        overloaded_ports = []
        while waiting:
            port = waiting.pop()
            users = self._users[port]
            if sum(users.values()) > 1:
                overloaded_ports.append(port)
            elif port not in own_ports:  # an own port may have been overloaded until now
                continue
            for op_index in users.keys() - ops:
                ops.add(op_index)
                for other in self._loads[op_index]:
                    if other not in seen:
                        seen.add(other)
                        waiting.append(other)
        return ops, overloaded_ports

    def _share_ports(self, ports: list[Hashable]) -> dict[int, Ratio]:
        """Return the slowdowns of the users of some ports, by progressive filling."""
        slowdowns = {}
        capacities = dict.fromkeys(ports, 1.0)
        loads = {port: dict(self._users[port]) for port in ports}
        congestion = {port: self._find_congestion(loads[port], 1.0) for port in ports}
        while congestion:
            bottleneck = max(congestion, key=congestion.__getitem__)
            level = congestion.pop(bottleneck)
            for op_index in loads[bottleneck]:
                slowdown = max(1.0, level / self._weights[op_index])
                slowdowns[op_index] = slowdown
                for port in congestion.keys() & self._loads[op_index].keys():
                    capacities[port] -= loads[port].pop(op_index) / slowdown
                    congestion[port] = self._find_congestion(loads[port], capacities[port])
        return slowdowns

    def _find_congestion(self, loads: Mapping[int, Ratio], capacity: Ratio) -> Ratio:
        """Return the slowdown at a port of an op of weight 1; 0 if the port slows no op."""
        weights = self._weights
        if not loads or sum(loads.values()) <= capacity:
            return 0.0
        demand = sum(load * weights[op] for op, load in loads.items())
        # An op of great weight may reach its full speed, and then leaves the rest to others.
        for op in sorted(loads, key=weights.__getitem__, reverse=True)[:-1]:
            if weights[op] * capacity <= demand:
                break
            demand -= loads[op] * weights[op]
            capacity -= loads[op]
        return demand / capacity
