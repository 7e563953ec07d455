"""A reusable SimPy barrier."""

from __future__ import annotations

import simpy


class Barrier:
    """A reusable barrier for `num_workers` processes."""

    def __init__(self, env: simpy.Environment, num_workers: int) -> None:
        """Create a barrier at which no worker has arrived."""
        self._env = env
        self._num_workers = num_workers
        self._num_arrived = 0
        self._released = env.event()

    def arrive(self) -> simpy.Event:
        """Register an arrival and return the event that fires once all have arrived."""
        event = self._released
        self._num_arrived += 1
        if self._num_arrived == self._num_workers:
            self._num_arrived = 0
            # A SimPy event fires only once, so the next round needs a new one.
            self._released = self._env.event()
            event.succeed()
        return event
