"""Shared entry point of the programs that run with `python -m`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from rehearsal.simulator.errors import RehearsalError

_INTERRUPTED = 130  # the shell's exit code for SIGINT


def run_program(command: click.Command, arguments: Sequence[str] | None) -> int:
    """Run a click command and return its exit code. Print errors to stderr.

    Args:
        command: Its name must be the name of its module.
        arguments: The command line, or None for `sys.argv`.
    """
    try:
        exit_code: int | None = command.main(
            arguments,
            prog_name=f"python -m {command.name}",
            standalone_mode=False,
            help_option_names=["-h", "--help"],
        )
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort:
        click.echo("interrupted", err=True)
        return _INTERRUPTED
    except RehearsalError as error:
        click.echo(error, err=True)
        return error.exit_code
    return exit_code or 0
