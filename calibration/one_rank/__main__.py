"""The program that the script of `simulate export --one-rank` starts."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

import click

from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError, require_torch
from rehearsal.calibration.backend.private_api import name_untested_releases
from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.calibration.one_rank.launching import JobRunner
from rehearsal.calibration.one_rank.requirements import check_requirements
from rehearsal.calibration.one_rank.turns import DEFAULT_STEPS
from rehearsal.simulator.interop.exporting.one_rank import JOB_FILE, JOB_VERSION, MAX_TIMED_STEPS


@click.command("rehearsal.calibration.one_rank")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.argument("arguments", nargs=-1)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    default="one-rank.json",
    help="The file to write. Default: one-rank.json.",
)
@click.option(
    "--steps",
    type=click.IntRange(1, MAX_TIMED_STEPS),
    default=DEFAULT_STEPS,
    help=f"Timed steps at each depth. Default: {DEFAULT_STEPS}.",
)
@click.option(
    "--sequential",
    is_flag=True,
    help="Run one depth at a time. Otherwise a depth runs alone only after it has failed.",
)
@name_untested_releases("torch", "transformers")
def command(
    folder: Path, arguments: Sequence[str], out: Path, steps: int, *, sequential: bool
) -> None:
    """Measure the one-rank job in FOLDER. ARGUMENTS after `--` go to its training program."""
    try:
        job = json.loads((folder / JOB_FILE).read_text("utf-8"))
        version = job["version"]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UnrunnableError(f"cannot read {JOB_FILE}: {error}; export the job again") from None
    if version not in range(1, JOB_VERSION + 1):
        problem = f"the job has version {version}, but this Rehearsal runs up to {JOB_VERSION}"
        raise UnrunnableError(f"{problem}; export it again with this Rehearsal")
    if not os.access(out.absolute().parent, os.W_OK):
        raise UnrunnableError(f"--out {out}: its folder is missing or not writable")
    try:
        check_requirements(job.get("requirements", ()))
    except UnrunnableError as error:
        if not arguments:  # otherwise they may select other kernels
            raise
        click.echo(f"warning: {error}", err=True)
    require_torch()
    if job["device"] != "cpu":
        devices = import_module("rehearsal.calibration.devices")  # by name, because it loads torch
        if not devices.get_device(job["device"]).device_count():
            raise UnrunnableError("the job's plan has a GPU, but torch finds none on this machine")
    runner = JobRunner(folder.absolute(), job, arguments, out)
    try:
        runner.measure(steps, is_sequential=sequential)
    except KeyboardInterrupt:
        if runner.is_saved:
            click.echo(f"{out} holds what was measured so far.", err=True)
        raise
    if defect := runner.result.find_defect():
        raise ExecutionError(defect)
    for failure in runner.result.describe_failures():
        click.echo(f"warning: {failure}", err=True)
    if is_mock_device(runner.result.environment.get("device", "")):
        click.echo(f"Wrote {out}. The job {MOCK_NOTE}.")
    else:
        click.echo(f"Wrote {out}. Next: simulate calibrate --from-run PLAN.toml {out}")


if __name__ == "__main__":
    sys.exit(run_program(command, None))
