"""Helpers that tie the lifetime of child processes to their parent."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from multiprocessing import parent_process
from threading import Thread
from typing import Any


def exit_with_parent() -> None:
    """Make this `multiprocessing` child exit as soon as its parent exits."""
    Thread(target=_join_parent_and_exit, daemon=True).start()


def run_as_child(module: str, function: str, *args: Any) -> None:
    """Import `module` in the child process and call its `function`.

    The parent is watched from the start, because the import can be slow.
    """
    exit_with_parent()
    getattr(import_module(module), function)(*args)


def _join_parent_and_exit() -> None:
    parent = parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)  # `sys.exit` would end only this thread


@contextmanager
def block_termination_signals() -> Iterator[None]:
    """Block SIGINT, SIGTERM and SIGHUP in child processes started in this context.

    Terminals, `timeout` and batch schedulers signal the whole process group. Only the parent should
    react: it saves finished work and stops the children. It receives any pending signal when the
    context exits.
    """
    if not hasattr(signal, "pthread_sigmask"):  # Windows
        yield
        return
    signals = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}
    # Children inherit the signal mask.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
