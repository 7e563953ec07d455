"""Simulate thousands of network flows that fall into a few classes with equal routes.

Flows of one class always have the same rate. One counter per class, its virtual bytes, thus tracks
what such a flow would have sent so far. A flow ends once the counter has grown by the flow's size.
This takes one event per arrival, whereas `FluidNetwork` tracks every flow separately.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

from rehearsal.simulator.engines.clock import Callback, Clock
from rehearsal.units import Bytes, BytesPerSecond, Ratio, Seconds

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
        self._clock = clock
        self._solvers: dict[int, tuple[CoupledClassSolver, int]] = {}
        for classes in _connected_classes(ports):
            restricted_ports = (port.restrict_to(classes) for port in ports)
            crossed_ports = [
                port for port in restricted_ports if any(port.per_flow + port.per_class)
            ]
            solver = CoupledClassSolver(clock, crossed_ports)
            for local_index, flow_class in enumerate(classes):
                self._solvers[flow_class] = solver, local_index

    def start(self, flow_class: int, size: Bytes) -> Any:
        """Start a message and return the event of its arrival."""
        arrived = self._clock.event()
        self.send(flow_class, size, arrived.succeed)
        return arrived

    def send(self, flow_class: int, size: Bytes, on_arrival: Callback) -> None:
        """Start a message, and call `on_arrival(None)` when its last byte has arrived."""
        solver, local_index = self._solvers[flow_class]
        solver.send(local_index, size, on_arrival)


@dataclass(slots=True)
class _FlowClass:
    """The state of one class. `ends` is a heap of the virtual bytes at which its flows end."""

    index: int
    rate: BytesPerSecond = 0.0
    virtual_bytes: Bytes = 0.0
    ends: list[tuple[Bytes, int, Callback]] = field(default_factory=list)


class CoupledClassSolver:
    """Simulates one connected group of flow classes, which contend for the same ports."""

    def __init__(self, clock: Clock, ports: Sequence[SharedPort]) -> None:
        self._clock = clock
        self._classes = [_FlowClass(index) for index in range(len(ports[0].per_flow))]
        self._fair_rates = lru_cache(maxsize=_MAX_CACHED_RATES)(
            lambda *num_flows: class_fair_rates(ports, num_flows)
        )
        self._num_flows = [0] * len(self._classes)
        self._tie_breaker = count()  # keeps the heaps from comparing callbacks
        self._last_update: Seconds = clock.now
        self._timer_time: Seconds = _INFINITY

    def send(self, flow_class: int, size: Bytes, on_arrival: Callback) -> None:
        """Start a message, and call `on_arrival(None)` when its last byte has arrived."""
        if size <= 0:
            on_arrival(None)
            return
        flows = self._classes[flow_class]
        now = self._clock.now
        end = flows.virtual_bytes + (now - self._last_update) * flows.rate + size
        heappush(flows.ends, (end, next(self._tie_breaker), on_arrival))
        self._num_flows[flow_class] += 1
        self._update(now)

    def _update(self, now: Seconds) -> None:
        """Add the bytes sent since the last update, change the rates, and time the first end.

        A timer that fires too early just checks again, so it is reset only to an earlier time.
        """
        elapsed = now - self._last_update
        self._last_update = now
        rates = self._fair_rates(*self._num_flows)
        time_to_next_end = _INFINITY
        for flows in self._classes:
            if not flows.ends:
                flows.virtual_bytes = flows.rate = 0.0  # restart the count to keep its precision
                continue
            flows.virtual_bytes += elapsed * flows.rate
            flows.rate = rates[flows.index]
            time_left = (flows.ends[0][0] - flows.virtual_bytes) / flows.rate
            if time_left < time_to_next_end:  # noqa: PLR1730 - a call of min() costs as much as the rest
                time_to_next_end = time_left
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
        now = self._clock.now
        arrivals = []
        elapsed = now - self._last_update + (_TIME_TOLERANCE * now or _MIN_TIME)
        for flows in self._classes:
            while flows.ends and flows.ends[0][0] <= flows.virtual_bytes + elapsed * flows.rate:
                self._num_flows[flows.index] -= 1
                arrivals.append(heappop(flows.ends)[2])
        self._update(now)
        for on_arrival in arrivals:
            on_arrival(None)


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
        level = _INFINITY
        bottleneck = port_states[0]
        for port in port_states:
            weight = 0.0
            for index in unsaturated_classes:
                weight += port[index + 1]
            if weight and port[0] < level * weight:
                level = port[0] / weight
                bottleneck = port
        for index in [index for index in unsaturated_classes if bottleneck[index + 1]]:
            unsaturated_classes.remove(index)
            rates[index] = level
            for port in port_states:
                port[0] -= level * port[index + 1]
    return rates
