"""The program: what it runs, and what becomes of an error."""

from __future__ import annotations

import atexit
import gc
import io
import os
import sys
from collections.abc import Sequence
from traceback import print_exc
from typing import NoReturn

from click import ClickException

from rehearsal.simulator.cli.commands import run_command
from rehearsal.simulator.cli.endings import Endings, listening
from rehearsal.simulator.cli.plans_and_results import say
from rehearsal.simulator.errors import RehearsalError, TooExpensive
from rehearsal.simulator.output.reporting.plain import write_plainly
from rehearsal.simulator.version import VERSION


def run_program(arguments: Sequence[str]) -> NoReturn:
    """Run the command line and exit with its code."""
    words = list(arguments)
    # Pydantic would look through every installed package for plugins: 20 ms.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "1")
    # Hundreds of thousands of ops, none of them garbage, are not worth looking through.
    gc.set_threshold(200_000, 50, 50)
    # Nor is all that torch has loaded, when the program ends: a second of its core.
    atexit.register(gc.freeze)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and "utf" not in stream.encoding:
            stream.reconfigure(errors=write_plainly())
    with listening() as endings:
        code = _run(words, endings)
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None:  # a shell may have closed it
                stream.flush()
        except OSError:
            # Said already; python would say it again when it flushes at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    # An interrupt within `exec`, as of imports that write dataclasses, is remembered
    # until text is run again, and `python -m` would end by SIGINT whatever the code.
    eval("0")  # noqa: S307 - a constant
    sys.exit(code)


def _run(words: Sequence[str], endings: Endings) -> int:
    try:
        return run_command(words)
    except SystemExit:
        return 0  # click's answer to a pipe whose reader has left
    except KeyboardInterrupt:
        say("interrupted")
        return endings.exit_code
    except Exception as error:  # noqa: BLE001 - the last resort of a program
        if endings.number is not None:  # its processes may have ended before it
            say("interrupted")
            return endings.exit_code
        if "--debug" in words:
            print_exc()
        return _explained(error, words)


def _explained(error: Exception, words: Sequence[str]) -> int:
    """Say on stderr what went wrong, and return the exit code."""
    if isinstance(error, RehearsalError):
        say(str(error))
        return error.exit_code
    if isinstance(error, ClickException):
        error.show()
        return error.exit_code
    if isinstance(error, MemoryError):
        say(
            "this machine has too little RAM for the request; use fewer nodes, layers"
            ' or micro-batches, or cluster.network.topology = "switch"'
        )
        return TooExpensive.exit_code
    if isinstance(error, OSError):
        say(f"cannot write the output: {error.strerror}")
        return RehearsalError.exit_code
    command = " ".join(["simulate", *words])
    say(
        f"internal error: {type(error).__name__}: {error}\n"
        f"Please report it with this command and version: {command} "
        f"({VERSION}); --debug shows the traceback"
    )
    return RehearsalError.exit_code
