"""A barrier: workers that wait for the last of them."""

from __future__ import annotations

import simpy


class Barrier:
    """Lets workers go on together, again and again.

    Args:
        clock: of the run.
        count: workers that have to arrive [1].
    """

    def __init__(self, clock: simpy.Environment, count: int) -> None:
        """Begin with nobody there."""
        self._clock = clock
        self._count = count
        self._arrived = 0
        self._open = clock.event()

    def arrive(self) -> simpy.Event:
        """Event that everybody has arrived."""
        event = self._open
        self._arrived += 1
        if self._arrived == self._count:
            self._arrived = 0
            self._open = self._clock.event()
            event.succeed()
        return event
