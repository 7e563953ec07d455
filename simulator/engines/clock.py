"""SimPy's environment, with callbacks that need no process."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappush
from typing import Any

import simpy
from simpy.events import NORMAL

from rehearsal.topologies.units import Seconds


class Clock(simpy.Environment):
    """The clock of every simulation.

    `call(delay, then, value)` does what
    `timeout(delay).callbacks.append(lambda _: then(value))` does, in half the time.
    """

    def __init__(self, initial_time: Seconds = 0) -> None:
        super().__init__(initial_time)
        # SimPy binds these once per environment, but in a subclass on every call.
        vars(self).update(timeout=self.timeout, event=self.event, process=self.process)

    def call(self, delay: Seconds, then: Callable[[Any], None], value: Any) -> None:
        """Call a function after a delay, behind the events already due by then."""
        self.call_at(self._now + delay, then, value)

    def call_at(self, time: Seconds, then: Callable[[Any], None], value: Any) -> None:
        """Call a function at a time, behind the events already due by then."""
        event = _new(_Call)
        event.callbacks, event.then, event.argument = _CALLBACKS, then, value
        # `schedule` takes a delay, and now + (time - now) can differ from time in the
        # last bit. The engines compare the clock with the times that they asked for.
        heappush(self._queue, (time, NORMAL, next(self._eid), event))


class _Call(simpy.Event):
    """An event that calls one function. No process waits for it."""

    __slots__ = ("argument", "callbacks", "then")
    _ok = True
    then: Callable[[Any], None]
    argument: Any


_new = object.__new__  # `Event.__init__` would make a list of callbacks for each call
_CALLBACKS: Any = (lambda event: event.then(event.argument),)
