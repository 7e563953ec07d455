"""A SimPy environment that can schedule plain callbacks without a SimPy process.

SimPy is the only clock, so the same plan gives the same trace. Ops and flows are callbacks, which
cost fewer events than processes.
"""

# ruff: noqa: SLF001 - SimPy lets only its environment read and set the state of events

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from operator import attrgetter
from typing import Any

import simpy
from simpy.core import EmptySchedule
from simpy.events import NORMAL, EventPriority
from typing_extensions import override

from rehearsal.units import Seconds

Callback = Callable[[Any], Any]


class Clock(simpy.Environment):
    """The SimPy environment of every simulation. Its queue holds calls, some of which fire events.

    `call(delay, callback, value)` is equivalent to `timeout(delay).callbacks.append(lambda _:
    callback(value))`, and several times as fast.
    """

    _queue: list[Any]
    # SimPy's own property calls a Python function.
    now: Seconds = property(attrgetter("_now"))  # type: ignore[assignment]

    def __init__(self, initial_time: Seconds = 0) -> None:
        super().__init__(initial_time)
        # SimPy binds these once per environment, but in a subclass on every call.
        vars(self).update(timeout=self.timeout, event=self.event, process=self.process)

    def call(self, delay: Seconds, callback: Callback, value: Any) -> None:
        """Call `callback(value)` after a delay, after other events due at that time."""
        heappush(self._queue, (self._now + delay, NORMAL, next(self._eid), callback, value))

    def call_at(self, time: Seconds, callback: Callback, value: Any) -> None:
        """Call `callback(value)` at `time`, after other events due at that time."""
        # now + (time - now) can differ from time in the last bit. The engines compare the clock
        # with the exact times that they requested.
        heappush(self._queue, (time, NORMAL, next(self._eid), callback, value))

    @override
    def schedule(
        self, event: simpy.Event, priority: EventPriority = NORMAL, delay: Seconds = 0
    ) -> None:
        heappush(self._queue, (self._now + delay, priority, next(self._eid), _fire, event))

    @override
    def step(self) -> None:
        if not self._queue:
            raise EmptySchedule
        self._now, _, _, callback, value = heappop(self._queue)
        callback(value)

    def run_all(self) -> None:
        """Run until the queue is empty, like `run`, but without a call of `step` per event."""
        queue = self._queue
        while queue:
            self._now, _, _, callback, value = heappop(queue)
            callback(value)

    def run_steps(self, max_steps: int, until: simpy.Event) -> bool:
        """Take up to `max_steps` steps in one call. Stop and return True once `until` has fired."""
        queue = self._queue
        for _ in range(max_steps):
            self._now, _, _, callback, value = heappop(queue)
            callback(value)
            if value is until:
                return True
        return False


def call_after(event: simpy.Event | None, callback: Callback, _: Any = None) -> None:
    """Call `callback` with an event when it fires, or now if it has fired or there is none."""
    if event is None or event.callbacks is None:
        callback(event)
    else:
        event.callbacks.append(callback)


def fire_now(event: Any, value: Any = None) -> None:
    """Let an event succeed and call its callbacks, without its own turn in the queue."""
    event._ok = True
    event._value = value
    _fire(event)


def _fire(event: Any) -> None:
    """Call the callbacks of an event, and raise its exception if none of them handles it."""
    callbacks = event.callbacks
    event.callbacks = None
    for callback in callbacks:
        callback(event)
    if not (event._ok or event.defused):
        raise event.value
