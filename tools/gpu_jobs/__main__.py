"""Command line of the jobs for one GPU."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Sequence
from fnmatch import fnmatch
from importlib import import_module
from pathlib import Path

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.units import Seconds, format_quantity
from tools.gpu_jobs.records import (
    RESULTS_VERSION,
    JobResult,
    Results,
    append_line,
    load_jobs,
    read_results,
)
from tools.gpu_jobs.score_file import format_score_file
from tools.gpu_jobs.scoring import iter_group_lines, iter_job_lines, predict_job, score_job

_FILE = click.Path(dir_okay=False, path_type=Path)


@click.group("tools.gpu_jobs")
def _program() -> None:
    """Time real training jobs on one GPU, and score the predictions against them."""


@_program.command("measure")
@click.argument("results", type=_FILE)
@click.option("--only", default="*", help="Run only the jobs whose ID matches this glob pattern.")
@click.option("--budget", default=math.inf, help="Start no job after this many seconds.")
@click.option(
    "--traces",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Keep each job's profiler trace in this folder.",
)
def _measure(results: Path, only: str, budget: Seconds, traces: Path | None) -> int:
    """Run the jobs that RESULTS lacks, and add each to it. Exit with code 1 if one failed."""
    deadline = time.monotonic() + budget
    jobs = [job for job in load_jobs() if fnmatch(job["id"], only)]
    if not jobs:
        raise click.BadParameter(f"no job's ID in jobs.json matches {only}", param_hint="--only")
    measuring = import_module("tools.gpu_jobs.measuring")  # scoring needs no torch
    if not results.exists():
        header = {"version": RESULTS_VERSION, "conditions": measuring.describe_machine()}
        append_line(results, header)
    finished = _read(results).jobs
    has_failure = False
    for number, job in enumerate(jobs, start=1):
        if job["id"] in finished or time.monotonic() > deadline:
            continue
        result = measuring.measure_job(job, traces)
        append_line(results, result)
        has_failure |= "error" in result
        click.echo(f"{number} of {len(jobs)}: {job['id']}: {_describe(result)}", err=True)
    return int(has_failure)


@_program.command("score")
@click.argument("results", type=_FILE)
@click.option("--device", help="Predict for this GPU, or with this profile of a machine.")
@click.option("--frozen", is_flag=True, help="Score the predictions that jobs.json has.")
@click.option("--held-out", is_flag=True, help="Score the held-out jobs instead of the others.")
@click.option("--write", type=_FILE, help="Also write the results as a score file.")
def _score(
    results: Path, device: str | None, write: Path | None, *, frozen: bool, held_out: bool
) -> None:
    """Print the errors of each job in RESULTS and of each group, and the verdicts near OOM."""
    measured = _read(results)
    if write:
        write_text(write, format_score_file(measured))
    scores = []
    verdicts = []
    for job in load_jobs():
        result = measured.jobs.get(job["id"])
        if result is None or job["held_out"] != held_out:
            continue
        predicted = job["predicted"] if frozen else predict_job(job, device)
        if "oom" not in result:
            scores.append(score_job(job, predicted, result))
        if "oom" in result or predicted["fits"] != "yes":
            outcome = "OOM" if "oom" in result else "ran"
            verdicts.append(f"{job['id']}: {outcome}; predicted to fit: {predicted['fits']}")
    click.echo("\n".join([*iter_job_lines(scores), "", *iter_group_lines(scores), "", *verdicts]))


def _read(path: Path) -> Results:
    try:
        return read_results(path)
    except (OSError, EOFError, ValueError) as error:
        raise click.UsageError(f"{path} is no file of results: {error}") from None


def _describe(result: JobResult) -> str:
    if "error" in result:
        return str(result["error"])
    return "OOM" if "oom" in result else format_quantity(result["step_time_s"], "s")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_program, arguments)


if __name__ == "__main__":
    sys.exit(main())
