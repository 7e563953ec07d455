"""Child processes that end when the process that started them does, however it ends."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from multiprocessing import parent_process
from threading import Thread
from typing import Any


def end_with_parent() -> None:
    """Have this child of `multiprocessing` end as soon as its parent has."""
    Thread(target=_end_after_parent, daemon=True).start()


def run_as_child(module: str, function: str, *arguments: Any) -> None:
    """Call a function of a module that takes long to load, in a child process."""
    end_with_parent()
    getattr(import_module(module), function)(*arguments)


def _end_after_parent() -> None:
    parent = parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)


@contextmanager
def deaf_children() -> Iterator[None]:
    """Have processes that start in a block hear no signal that asks them to end.

    A terminal, `timeout` and batch systems send it to all processes of a program. The
    parent keeps what is finished and ends the others; it hears the signal afterwards.
    """
    if not hasattr(signal, "pthread_sigmask"):  # Windows
        yield
        return
    ends = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ends)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
