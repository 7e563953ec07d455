"""Parameters that a device holds, apart by what replicas divide of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rehearsal.topologies.units import Count


class Held(NamedTuple):
    """Parameters on one tensor rank [1].

    Fields:
        parameters: all.
        experts: those among them that not all replicas hold.
    """

    parameters: Count = 0.0
    experts: Count = 0.0

    def plus(self, other: Held) -> Held:
        """Both together."""
        return Held(self.parameters + other.parameters, self.experts + other.experts)

    def times(self, count: Count) -> Held:
        """As much for each of several layers."""
        return Held(count * self.parameters, count * self.experts)


_NONE = Held()


def added(amounts: Iterable[tuple[int, Held]]) -> dict[int, Held]:
    """Sums of parameters that go under the same stage of ZeRO."""
    total: dict[int, Held] = {}
    for zero, each in amounts:
        total[zero] = total.get(zero, _NONE).plus(each)
    return total
