"""Share the ports of a switch among transfers that come and go.

A transfer has a load on each port that it uses: the fraction of the port's capacity that it needs
at full speed. Where the loads add up to more than 1, the transfers slow down until they fit, at
speeds in proportion to their weights. What one cannot use at a port, because another port slows it
more, goes to the others: this is weighted max-min fairness.

Each port has a level, which is the slowdown that it forces on a transfer of weight 1:

    slowdown = max(1, highest level of the transfer's ports / its weight)

A level follows from those of the ports with which it shares transfers. After a change, levels are
found again only as far as they move. Sends connect all ports of a pipeline, so solving for all of
them at each change would take time in proportion to the square of its depth.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from math import isclose

from rehearsal.units import Count, Ratio

PortLoads = Mapping[int, Mapping[Hashable, Ratio]]
"""The load on each port, by the index of each op that uses any."""

_ROUNDING: Ratio = 1e-14


class PortSharing:
    """The running transfers and the levels of the ports. Transfers are named by their op's index.

    Fields:
        _users: The load of each running transfer, by port.
        _levels: 0 for a port that slows nothing.
    """

    __slots__ = ("_levels", "_loads", "_users", "_weights")

    def __init__(self, loads: PortLoads, weights: Sequence[Count]) -> None:
        """Start with idle ports."""
        self._loads = loads
        self._weights = weights
        self._users: dict[Hashable, dict[int, Ratio]] = defaultdict(dict)
        self._levels: dict[Hashable, Ratio] = defaultdict(float)

    def add(self, op_index: int) -> Iterable[int]:
        """Start a transfer, and return those whose slowdown may have changed."""
        overloaded_ports = []
        for port, load in self._loads[op_index].items():
            users = self._users[port]
            users[op_index] = load
            if sum(users.values()) > 1:
                overloaded_ports.append(port)
        return {op_index, *self._settle(overloaded_ports)} if overloaded_ports else ()

    def remove(self, op_index: int) -> Iterable[int]:
        """End a transfer, and return those whose slowdown may have changed."""
        limiting_ports = []
        for port in self._loads[op_index]:
            del self._users[port][op_index]
            if self._levels[port]:
                limiting_ports.append(port)
        return self._settle(limiting_ports) if limiting_ports else ()

    def get_slowdown(self, op_index: int) -> Ratio:
        """Return how many times longer a running transfer takes than it would alone."""
        level = max(map(self._levels.__getitem__, self._loads[op_index]))
        return max(level / self._weights[op_index], 1.0)

    def _settle(self, ports: list[Hashable]) -> set[int]:
        """Update the levels of some ports, and of all that they move. Return their transfers."""
        levels = self._levels
        affected_ops: set[int] = set()
        waiting = set(ports)
        for num_updates, port in enumerate(ports, 1):  # the list grows during the iteration
            waiting.remove(port)
            level = self._find_level(port)
            # A growing tolerance keeps rounding errors from going back and forth for ever.
            if isclose(level, levels[port], rel_tol=_ROUNDING * num_updates):
                continue
            levels[port] = level
            affected_ops.update(self._users[port])
            for op_index in self._users[port]:
                for other in self._loads[op_index]:
                    if other != port and other not in waiting:
                        waiting.add(other)
                        ports.append(other)
        return affected_ops

    def _find_level(self, port: Hashable) -> Ratio:
        """Return the level at which a port's transfers just fit, given the other ports' levels."""
        users = self._users[port]
        if sum(users.values()) <= 1:
            return 0.0
        levels = self._levels
        transfers = []
        demand = 0.0
        for op_index, load in users.items():
            # Below this level, the transfer has its full speed or is slowed by another port.
            own_level = weight = self._weights[op_index]
            for other in self._loads[op_index]:
                if levels[other] > own_level and other != port:
                    own_level = levels[other]
            if load:
                transfers.append((own_level, load * weight))
                demand += load * weight
        capacity = 1.0
        for own_level, own_demand in sorted(transfers, reverse=True):
            if demand > own_level * capacity * (1 + _ROUNDING):
                return demand / capacity
            demand -= own_demand
            capacity -= own_demand / own_level
            if capacity <= 0:  # only by rounding
                break
        return 0.0
