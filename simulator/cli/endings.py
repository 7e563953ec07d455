"""Signals that end the program, each handled as Ctrl-C is: what is finished is kept.

SIGTERM comes from `kill`, `timeout` and batch systems, SIGHUP from a terminal that is
closed. Both raise `KeyboardInterrupt`, which every command knows how to end with.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from threading import current_thread, main_thread
from types import FrameType

_BASE = 128  # shells add the number of the signal that ended a program


class Endings:
    """What has asked the program to end.

    Fields:
        number: of the first signal; None while there was none.
    """

    def __init__(self) -> None:
        self.number: int | None = None

    @property
    def exit_code(self) -> int:
        """Code that shells report of a program that the signal ended."""
        return _BASE + (self.number or signal.SIGINT)

    def interrupt(self, number: int, _: FrameType | None) -> None:
        """Interrupt the program, once: a closed terminal sends several signals."""
        if self.number is not None:
            return
        self.number = number
        _leave_closed_terminal()
        raise KeyboardInterrupt


@contextmanager
def listening() -> Iterator[Endings]:
    """Handle the signals in a block; one that was ignored before stays ignored."""
    endings = Endings()
    handlers = {}
    if current_thread() is main_thread():  # others may not change handlers
        for name in ("SIGTERM", "SIGHUP"):
            number = getattr(signal, name, None)  # Windows has no SIGHUP
            if number is not None and signal.getsignal(number) is signal.SIG_DFL:
                handlers[number] = signal.signal(number, endings.interrupt)
    try:
        yield endings
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _leave_closed_terminal() -> None:
    """Drop what is still printed on a terminal that is gone, rather than fail."""
    for file in (1, 2):  # stdout and stderr
        try:
            os.write(file, b"")  # which only a closed terminal refuses
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), file)
