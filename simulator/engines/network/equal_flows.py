"""Flows of a few kinds, thousands at a time: one event an arrival, in virtual time.

Flows of one kind cross the same links, so they always have the same rate. It is enough
to know how many bytes a flow of that kind would have moved since the beginning: one
that begins at b bytes and has s to move is over at b + s, whatever happens between.
This is processor sharing in virtual time; `FluidNetwork` keeps every flow by itself.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import count
from typing import Any, NamedTuple

from rehearsal.simulator.engines.clock import Clock
from rehearsal.topologies.units import Bytes, BytesPerSecond, Ratio, Seconds

_REMEMBERED = 100_000  # numbers of flows for which rates are known
_NEVER = float("inf")
_SAME = 2.0**-40  # of the clock's time: what rounding leaves of a flow
_LEAST: Seconds = 1e-300  # in which a port without a limit carries anything


class Port(NamedTuple):
    """A port that flows of several kinds cross.

    Fields:
        capacity: of the port [B/s].
        every: share of its bytes with which every flow crosses it, by kind [1].
        one: what one flow of a kind crosses it with beside that, if there is any [1].
    """

    capacity: BytesPerSecond
    every: tuple[Ratio, ...]
    one: tuple[Ratio, ...]

    def of(self, kinds: Sequence[int]) -> Port:
        """The port as some kinds of flows see it."""
        every, one = ([shares[kind] for kind in kinds] for shares in self[1:])
        return Port(self.capacity, tuple(every), tuple(one))


class EqualFlows:
    """Messages under way, each of one of a few kinds."""

    def __init__(self, clock: Clock, ports: Sequence[Port]) -> None:
        """Begin with no flow.

        Args:
            clock: of the simulation.
            ports: each kind of flow crosses at least one.
        """
        self._starts: dict[int, Callable[[Bytes], Any]] = {}
        for kinds in _meeting(ports):
            crossed = [own for port in ports if any(map(any, (own := port.of(kinds))[1:]))]
            group = MeetingFlows(clock, crossed)
            for place, kind in enumerate(kinds):
                self._starts[kind] = partial(group.start, place)

    def start(self, kind: int, size: Bytes) -> Any:
        """An event that triggers when a message of some bytes has arrived."""
        return self._starts[kind](size)


class MeetingFlows:
    """Flows of kinds that share ports with each other, and with no others."""

    def __init__(self, clock: Clock, ports: Sequence[Port]) -> None:
        """Begin with no flow; see `EqualFlows`."""
        num_kinds = len(ports[0].every)
        self._clock = clock
        self._kinds = tuple(range(num_kinds))
        self._fair_rates = lru_cache(maxsize=_REMEMBERED)(partial(fair_rates, ports))
        self._count = [0] * num_kinds
        self._rate: Sequence[BytesPerSecond] = [0.0] * num_kinds
        self._moved: list[Bytes] = [0.0] * num_kinds  # by a flow that never ends
        self._ends: list[list[tuple[Bytes, int, Any]]] = [[] for _ in range(num_kinds)]
        self._order = count()
        self._since: Seconds = clock.now
        self._alarm: Seconds = _NEVER

    def start(self, kind: int, size: Bytes) -> Any:
        """An event that triggers when a message of some bytes has arrived."""
        done = self._clock.event()
        if size <= 0:
            done.succeed()
            return done
        self._advance()
        end = self._moved[kind] + size
        heapq.heappush(self._ends[kind], (end, next(self._order), done))
        self._count[kind] += 1
        self._go_on()
        return done

    def _advance(self) -> None:
        """Move all flows up to now."""
        now = self._clock.now
        time = now - self._since
        if time > 0:
            self._since = now
            for kind in self._kinds:
                self._moved[kind] += time * self._rate[kind]

    def _go_on(self) -> None:
        """Give new rates, and wake up when the first flow is over.

        An alarm that rings too early looks again, so it is only set anew for an
        earlier end.
        """
        self._rate = self._fair_rates(tuple(self._count))
        wait = _NEVER
        for kind in self._kinds:
            if ends := self._ends[kind]:
                left = (ends[0][0] - self._moved[kind]) / self._rate[kind]
                if left < wait:  # noqa: PLR1730 - a call of min() costs as much as the rest
                    wait = left
        now = self._since
        end = now + wait
        if end < self._alarm:
            self._alarm = end
            self._clock.call_at(end if wait > 0 else now, self._look, end)

    def _look(self, alarm: Seconds) -> None:
        """End the flows whose last byte has arrived."""
        if alarm != self._alarm:
            return
        self._alarm = _NEVER
        self._advance()
        rest = max(_SAME * self._since, _LEAST)
        for kind in self._kinds:
            ends = self._ends[kind]
            moved = self._moved[kind] + self._rate[kind] * rest
            while ends and ends[0][0] <= moved:
                self._count[kind] -= 1
                heapq.heappop(ends)[2].succeed()
            if not ends:
                self._moved[kind] = 0.0
        self._go_on()


def _meeting(ports: Sequence[Port]) -> list[tuple[int, ...]]:
    """Kinds of flows in groups that share no port: each has few numbers to remember."""
    groups: list[set[int]] = []
    for _, every, one in ports:
        kinds = {kind for kind, on in enumerate(zip(every, one, strict=True)) if any(on)}
        apart = [group for group in groups if not group & kinds]
        groups = [*apart, kinds.union(*(group for group in groups if group & kinds))]
    return [tuple(sorted(group)) for group in groups]


def fair_rates(ports: Sequence[Port], flows: Sequence[int]) -> Sequence[BytesPerSecond]:
    """Max-min fair rates of flows that share some ports.

    All rates rise together until a port is full; the kinds that cross it stay there,
    and the others go on.

    Args:
        ports: each kind of flow crosses at least one.
        flows: of every kind that are under way [1].

    Source: Bertsekas and Gallager, Data Networks, 2nd edition, section 6.5.2.
    """
    rates = [0.0] * len(flows)
    rising = [place for place, count in enumerate(flows) if count]
    free = [
        [
            capacity,
            *(
                count * every[kind] + one[kind] if count else 0.0
                for kind, count in enumerate(flows)
            ),
        ]
        for capacity, every, one in ports
    ]  # of each port: what no stopped kind uses, then the weight of every kind
    while rising:
        level, full = _NEVER, free[0]
        for port in free:
            weight = 0.0
            for place in rising:
                weight += port[place + 1]
            if weight and port[0] < level * weight:
                level, full = port[0] / weight, port
        for place in [place for place in rising if full[place + 1]]:
            rising.remove(place)
            rates[place] = level
            for port in free:
                port[0] -= level * port[place + 1]
    return rates
