"""A SimPy environment that can schedule plain callbacks without a SimPy process."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappush
from typing import Any

import simpy
from simpy.events import NORMAL

from rehearsal.topologies.units import Seconds


class Clock(simpy.Environment):
    """The SimPy environment of every simulation.

    `call(delay, callback, value)` is equivalent to `timeout(delay).callbacks.append(lambda _:
    callback(value))`, and twice as fast.
    """

    def __init__(self, initial_time: Seconds = 0) -> None:
        super().__init__(initial_time)
        # SimPy binds these once per environment, but in a subclass on every call.
        vars(self).update(timeout=self.timeout, event=self.event, process=self.process)

    def call(self, delay: Seconds, callback: Callable[[Any], None], value: Any) -> None:
        """Call `callback(value)` after a delay, after other events due at that time."""
        self.call_at(self._now + delay, callback, value)

    def call_at(self, time: Seconds, callback: Callable[[Any], None], value: Any) -> None:
        """Call `callback(value)` at `time`, after other events due at that time."""
        event = _new_uninitialized(_CallbackEvent)
        event.callbacks, event.function, event.argument = _CALLBACKS, callback, value
        # `schedule` takes a delay, and now + (time - now) can differ from time in the last bit. The
        # engines compare the clock with the exact times that they requested.
        heappush(self._queue, (time, NORMAL, next(self._eid), event))


class _CallbackEvent(simpy.Event):
    """An event that calls one function. No process waits for it."""

    __slots__ = ("argument", "callbacks", "function")
    _ok = True
    function: Callable[[Any], None]
    argument: Any


_new_uninitialized = object.__new__  # `Event.__init__` would make a list of callbacks for each call
_CALLBACKS: Any = (lambda event: event.function(event.argument),)
