"""Handle SIGTERM and SIGHUP like Ctrl-C, so that finished work is saved.

SIGTERM comes from `kill`, `timeout` and batch schedulers, and SIGHUP from a closed terminal. Both
raise `KeyboardInterrupt`, which every command handles.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from threading import current_thread, main_thread
from types import FrameType

_SIGNAL_EXIT_BASE = 128  # shells add the number of the signal that ended a program


class TerminationHandler:
    """Records the first termination signal and interrupts the program."""

    def __init__(self) -> None:
        self.signum: int | None = None

    @property
    def exit_code(self) -> int:
        """The exit code that shells report for the received signal."""
        return _SIGNAL_EXIT_BASE + (self.signum or signal.SIGINT)

    def interrupt(self, signum: int, _: FrameType | None) -> None:
        """Raise `KeyboardInterrupt` once; a closed terminal sends several signals."""
        if self.signum is not None:
            return
        self.signum = signum
        _redirect_closed_terminal()
        raise KeyboardInterrupt


@contextmanager
def handle_termination_signals() -> Iterator[TerminationHandler]:
    """Handle SIGTERM and SIGHUP in this context, unless they were being ignored."""
    termination = TerminationHandler()
    previous_handlers = {}
    if current_thread() is main_thread():  # only the main thread may set handlers
        for name in ("SIGTERM", "SIGHUP"):
            signum = getattr(signal, name, None)  # Windows has no SIGHUP
            if signum is not None and signal.getsignal(signum) is signal.SIG_DFL:
                previous_handlers[signum] = signal.signal(signum, termination.interrupt)
    try:
        yield termination
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


def _redirect_closed_terminal() -> None:
    """Redirect output to the null device if the terminal has been closed."""
    for descriptor in (1, 2):  # stdout and stderr
        try:
            os.write(descriptor, b"")  # an empty write fails only on a closed terminal
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
