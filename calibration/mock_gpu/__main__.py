"""Run a command on the mock GPU: `python -m rehearsal.calibration.mock_gpu COMMAND...`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.mock_gpu.environment import MAX_GPUS, build_mock_environment


@click.command(
    "rehearsal.calibration.mock_gpu", context_settings={"allow_interspersed_args": False}
)
@click.argument("command", nargs=-1, required=True)
@click.option("--device", default="h100", show_default=True, help="A GPU of the catalogue.")
@click.option(
    "--gpus", type=click.IntRange(1, MAX_GPUS), default=8, show_default=True, help="GPUs per node."
)
@click.option(
    "--node", type=click.IntRange(min=0), default=0, help="This node's index in a launched job."
)
def _mock_command(command: Sequence[str], device: str, gpus: int, node: int) -> None:
    """Run COMMAND as if this machine had NVIDIA GPUs, whose kernels do nothing.

    Peak memory and collectives are those of torch's CUDA build. Times and values mean nothing.
    """
    environment = os.environ | build_mock_environment(device, gpus, node)
    try:
        os.execvpe(command[0], list(command), environment)  # noqa: S606 - the user's own command
    except OSError as error:
        raise click.UsageError(f"{command[0]}: {error.strerror}") from None


def main(arguments: Sequence[str] | None = None) -> int:
    """Replace this process by the command; return an exit code only if that fails."""
    return run_program(_mock_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
