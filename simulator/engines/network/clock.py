"""What the network needs of a clock, be it SimPy's or that of the engines."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from rehearsal.topologies.units import Seconds


class Clock(Protocol):
    """What the network needs of a SimPy environment."""

    @property
    def now(self) -> Seconds:
        """Simulated time [s]."""

    def event(self) -> Any:
        """An event that somebody triggers."""

    def timeout(self, delay: Seconds, value: Any = None) -> Any:
        """An event that triggers itself after a delay."""


Call = Callable[[Seconds, Callable[[Any], None], Any], None]
"""Calls something with a value after a delay."""


def caller(clock: Clock) -> Call:
    """How a clock calls something; SimPy's needs an event for it, others do not."""
    direct: Call | None = getattr(clock, "call", None)

    def call(delay: Seconds, then: Callable[[Any], None], value: Any) -> None:
        timer = clock.timeout(delay, value)
        timer.callbacks.append(lambda timer: then(timer.value))

    return direct or call
