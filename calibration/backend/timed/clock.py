"""Sleeping and completion events for the threads of one rank."""

from __future__ import annotations

import time
from threading import Event

from rehearsal.units import Seconds


def sleep_until(deadline: Seconds) -> None:
    """Sleep until `deadline` on the monotonic clock."""
    remaining = deadline - time.monotonic()
    if remaining > 0:
        time.sleep(remaining)


class CompletionEvent:
    """The completion of an op, for which other threads can wait.

    Fields:
        time: When it was set, on the monotonic clock.
    """

    def __init__(self) -> None:
        self.time: Seconds = 0.0
        self._event = Event()
        self._error: BaseException | None = None

    def set(self, error: BaseException | None = None) -> None:
        """Mark the op as finished, or as failed with `error`."""
        self.time = time.monotonic()
        self._error = error
        self._event.set()

    def wait(self) -> None:
        """Wait for the op, and raise its error if it failed."""
        self._event.wait()
        if self._error is not None:
            raise self._error
