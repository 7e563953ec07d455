"""The program entry point: run a command and map errors to exit codes.

SIGTERM (from `kill`, `timeout` or a batch scheduler) and SIGHUP (from a closed terminal) are
handled like Ctrl-C, so that finished work is saved.
"""

from __future__ import annotations

import atexit
import gc
import io
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import current_thread, main_thread
from traceback import print_exc
from types import FrameType
from typing import NoReturn

from click import ClickException

from rehearsal.simulator.cli.command_io import print_stderr
from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.errors import RehearsalError, TooExpensive
from rehearsal.simulator.output.reporting.text_encoding import register_ascii_fallback
from rehearsal.simulator.process.garbage_collection import RARE_THRESHOLDS
from rehearsal.simulator.version import VERSION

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


def _skip_final_collection() -> None:
    """Skip the garbage collection at exit, which takes a second once torch is loaded.

    Triton, which CUDA builds of torch import, would report its uncollected objects as leaks.
    """
    if "triton" not in sys.modules:
        gc.freeze()


def run_program(arguments: Sequence[str]) -> NoReturn:
    """Run `simulate` with `arguments` and exit the process with the command's exit code."""
    args = list(arguments)
    # Pydantic would scan all installed packages for plugins, which takes 20 ms.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    gc.set_threshold(*RARE_THRESHOLDS)
    atexit.register(_skip_final_collection)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and "utf" not in stream.encoding:
            stream.reconfigure(errors=register_ascii_fallback())
    with handle_termination_signals() as termination:
        exit_code = _run_and_handle_errors(args, termination)
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None:  # a shell may have closed it
                stream.flush()
        except OSError:
            # Already reported. Python would report it again when it flushes at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    # CPython remembers an interrupt inside `exec` (which dataclasses use) until it next evaluates a
    # string. Without this, `python -m` would exit by SIGINT.
    eval("0")  # noqa: S307 - a constant
    sys.exit(exit_code)


def _run_and_handle_errors(args: Sequence[str], termination: TerminationHandler) -> int:
    try:
        return run_command(args)
    except SystemExit:
        return 0  # click exits this way on a broken pipe
    except KeyboardInterrupt:
        print_stderr("interrupted")
        return termination.exit_code
    except Exception as error:  # noqa: BLE001 - top-level handler
        if termination.signum is not None:  # the signal may have killed a child first
            print_stderr("interrupted")
            return termination.exit_code
        if "--debug" in args:
            print_exc()
        return _report_error(error, args)


def _report_error(error: Exception, args: Sequence[str]) -> int:
    """Print an error to stderr and return its exit code."""
    if isinstance(error, RehearsalError):
        print_stderr(str(error))
        return error.exit_code
    if isinstance(error, ClickException):
        error.show()
        return error.exit_code
    if isinstance(error, MemoryError):
        print_stderr(
            "this machine has too little RAM for the request; use fewer nodes, layers"
            ' or micro-batches, or cluster.network.topology = "switch"'
        )
        return TooExpensive.exit_code
    if isinstance(error, OSError):
        print_stderr(f"cannot write the output: {error.strerror}")
        return RehearsalError.exit_code
    command = " ".join(["simulate", *args])
    print_stderr(
        f"internal error: {type(error).__name__}: {error}\n"
        f"Please report it with this command and version: {command} "
        f"({VERSION}); --debug shows the traceback"
    )
    return RehearsalError.exit_code
