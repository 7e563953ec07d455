"""Simulate thousands of network flows that fall into a few classes with equal routes.

Flows of one class always have the same rate. One counter per class, its virtual bytes, thus tracks
what such a flow would have sent so far. A flow ends once the counter has grown by the flow's size.
This takes one event per arrival, whereas `FluidNetwork` tracks every flow separately.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import count
from typing import Any, NamedTuple

from rehearsal.simulator.engines.clock import Clock
from rehearsal.topologies.units import Bytes, BytesPerSecond, Ratio, Seconds

_MAX_CACHED_RATES = 100_000
_INFINITY = float("inf")
_TIME_TOLERANCE = 2.0**-40  # relative to the current time
_MIN_TIME: Seconds = 1e-300  # lets flows on an unlimited port end at time 0


class SharedPort(NamedTuple):
    """A network port whose bandwidth is shared by flows of several classes.

    Fields:
        per_flow: Fraction of each flow's bytes that crosses the port, by class.
        per_class: Additional fraction that counts once if the class has any flow.
    """

    capacity: BytesPerSecond
    per_flow: tuple[Ratio, ...]
    per_class: tuple[Ratio, ...]

    def restrict_to(self, classes: Sequence[int]) -> SharedPort:
        """Return the port with only the traffic fractions of the given flow classes."""
        per_flow, per_class = ([fractions[index] for index in classes] for fractions in self[1:])
        return SharedPort(self.capacity, tuple(per_flow), tuple(per_class))


class ClassFlowSolver:
    """Simulates messages in a few flow classes, where a class's flows share one route."""

    def __init__(self, clock: Clock, ports: Sequence[SharedPort]) -> None:
        """Start without flows; each class must cross at least one of `ports`."""
        self._start_fns: dict[int, Callable[[Bytes], Any]] = {}
        for classes in _connected_classes(ports):
            restricted_ports = (port.restrict_to(classes) for port in ports)
            crossed_ports = [
                port for port in restricted_ports if any(port.per_flow + port.per_class)
            ]
            solver = CoupledClassSolver(clock, crossed_ports)
            for local_index, flow_class in enumerate(classes):
                self._start_fns[flow_class] = partial(solver.start, local_index)

    def start(self, flow_class: int, size: Bytes) -> Any:
        """Start a message and return the event of its arrival."""
        return self._start_fns[flow_class](size)


class CoupledClassSolver:
    """Simulates one connected group of flow classes, which contend for the same ports."""

    def __init__(self, clock: Clock, ports: Sequence[SharedPort]) -> None:
        num_classes = len(ports[0].per_flow)
        self._clock = clock
        self._classes = tuple(range(num_classes))
        self._fair_rates = lru_cache(maxsize=_MAX_CACHED_RATES)(partial(class_fair_rates, ports))
        self._num_flows = [0] * num_classes
        self._rate: Sequence[BytesPerSecond] = [0.0] * num_classes
        self._virtual_bytes: list[Bytes] = [0.0] * num_classes
        self._end_heaps: list[list[tuple[Bytes, int, Any]]] = [[] for _ in range(num_classes)]
        self._tie_breaker = count()  # keeps the heaps from comparing events
        self._last_update: Seconds = clock.now
        self._timer_time: Seconds = _INFINITY

    def start(self, flow_class: int, size: Bytes) -> Any:
        """Start a message and return the event of its arrival."""
        done = self._clock.event()
        if size <= 0:
            done.succeed()
            return done
        self._advance()
        end = self._virtual_bytes[flow_class] + size
        heapq.heappush(self._end_heaps[flow_class], (end, next(self._tie_breaker), done))
        self._num_flows[flow_class] += 1
        self._update_rates()
        return done

    def _advance(self) -> None:
        """Add the bytes that a flow of each class has sent since the last update."""
        now = self._clock.now
        elapsed = now - self._last_update
        if elapsed > 0:
            self._last_update = now
            for flow_class in self._classes:
                self._virtual_bytes[flow_class] += elapsed * self._rate[flow_class]

    def _update_rates(self) -> None:
        """Recompute the rates and set a timer for the first flow to end.

        A timer that fires too early just checks again, so it is reset only to an earlier time.
        """
        self._rate = self._fair_rates(tuple(self._num_flows))
        time_to_next_end = _INFINITY
        for flow_class in self._classes:
            if end_heap := self._end_heaps[flow_class]:
                bytes_left = end_heap[0][0] - self._virtual_bytes[flow_class]
                time_left = bytes_left / self._rate[flow_class]
                if time_left < time_to_next_end:  # noqa: PLR1730 - a call of min() costs as much as the rest
                    time_to_next_end = time_left
        now = self._last_update
        end = now + time_to_next_end
        if end < self._timer_time:
            self._timer_time = end
            self._clock.call_at(end if time_to_next_end > 0 else now, self._on_timer, end)

    def _on_timer(self, timer_time: Seconds) -> None:
        """End the flows whose last byte has arrived."""
        # Timers cannot be cancelled, so a superseded one still fires.
        if timer_time != self._timer_time:
            return
        self._timer_time = _INFINITY
        self._advance()
        tolerance = max(_TIME_TOLERANCE * self._last_update, _MIN_TIME)
        for flow_class in self._classes:
            end_heap = self._end_heaps[flow_class]
            virtual_bytes = self._virtual_bytes[flow_class] + self._rate[flow_class] * tolerance
            while end_heap and end_heap[0][0] <= virtual_bytes:
                self._num_flows[flow_class] -= 1
                heapq.heappop(end_heap)[2].succeed()
            if not end_heap:
                self._virtual_bytes[flow_class] = 0.0  # restart the count to keep its precision
        self._update_rates()


def _connected_classes(ports: Sequence[SharedPort]) -> list[tuple[int, ...]]:
    """Partition the flow classes into groups that share no port with each other."""
    groups: list[set[int]] = []
    for _, per_flow, per_class in ports:
        pairs = zip(per_flow, per_class, strict=True)
        classes = {flow_class for flow_class, fractions in enumerate(pairs) if any(fractions)}
        disjoint_groups = [group for group in groups if not group & classes]
        groups = [*disjoint_groups, classes.union(*(group for group in groups if group & classes))]
    return [tuple(sorted(group)) for group in groups]


def class_fair_rates(
    ports: Sequence[SharedPort], num_flows: Sequence[int]
) -> Sequence[BytesPerSecond]:
    """Return the max-min fair rate of each flow class, given its number of active flows.

    All rates rise together until a port saturates. The classes that cross it keep their rate, and
    the others continue.

    Source: Bertsekas and Gallager, Data Networks, 2nd edition, section 6.5.2.
    """
    rates = [0.0] * len(num_flows)
    unsaturated_classes = [index for index, count in enumerate(num_flows) if count]
    port_states = []  # per port: its unused capacity, then the weight of each class
    for capacity, per_flow, per_class in ports:
        weights = [
            class_flows * per_flow[i] + per_class[i] if class_flows else 0.0
            for i, class_flows in enumerate(num_flows)
        ]
        port_states.append([capacity, *weights])
    while unsaturated_classes:
        level, bottleneck = _INFINITY, port_states[0]
        for port in port_states:
            weight = 0.0
            for index in unsaturated_classes:
                weight += port[index + 1]
            if weight and port[0] < level * weight:
                level, bottleneck = port[0] / weight, port
        for index in [index for index in unsaturated_classes if bottleneck[index + 1]]:
            unsaturated_classes.remove(index)
            rates[index] = level
            for port in port_states:
                port[0] -= level * port[index + 1]
    return rates
