"""A clock with SimPy's order of events and little else.

Runs of workers that wait less for each other are on SimPy's own clock, for whose
processes loading it is worth a tenth of a whole command.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from rehearsal.topologies.units import Seconds


class Timeout:
    """Something that happens at a time, or when somebody says so.

    Fields:
        env: the clock.
        value: what it is about.
        callbacks: what is called then, with it.
        processed: whether it has happened.
    """

    __slots__ = ("callbacks", "env", "processed", "value")

    def __init__(self, env: Clock, value: Any) -> None:
        self.env = env
        self.value = value
        self.callbacks: list[Callable[[Timeout], None]] = []
        self.processed = False

    def succeed(self, value: Any = None) -> None:
        """Happen now, after what is already due."""
        self.value = value
        self.env.call(0.0, _happen, self)


class Clock:
    """Time, and what is still to happen.

    Fields:
        now: time [s].
    """

    __slots__ = ("_due", "_made", "now")

    def __init__(self) -> None:
        self.now: Seconds = 0.0
        self._due: list[tuple[Seconds, int, Callable[[Any], None], Any]] = []
        self._made = 0

    def call(self, delay: Seconds, then: Callable[[Any], None], value: Any) -> None:
        """Call something after a delay, and after all that is due by then."""
        self._made += 1
        heappush(self._due, (self.now + delay, self._made, then, value))

    def event(self) -> Timeout:
        """Something that happens when somebody says so."""
        return Timeout(self, None)

    def call_at(self, time: Seconds, then: Callable[[Any], None], value: Any) -> None:
        """Call something at a time, and after all that is due by then."""
        self._made += 1
        heappush(self._due, (time, self._made, then, value))

    def timeout(self, delay: Seconds, value: Any = None) -> Timeout:
        """Something that happens after a delay, and that others can look at."""
        timeout = Timeout(self, value)
        self.call(delay, _happen, timeout)
        return timeout

    def stop(self) -> None:
        """Let nothing more happen."""
        self._due.clear()

    def run(self) -> None:
        """Let everything happen."""
        due = self._due
        while due:
            self.now, _, then, value = heappop(due)
            then(value)


def _happen(timeout: Timeout) -> None:
    timeout.processed = True
    for callback in timeout.callbacks:
        callback(timeout)
