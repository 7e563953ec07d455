"""Evaluate `calibrate --from-run` on the published transformer runs.

    python -m tools.fitting.after_calibration

writes `calibration/fits/after-calibration.json` in about 10 CPU minutes, and prints
a table of its errors. `fitting.joint` runs it too.

A site is the runs of one published table on one GPU type; it stands in for a user's cluster. The
test calibrates on the site's three smallest runs, and predicts up to eight of the others. The
largest run is never used for calibration. The built-in constants that it starts from were fitted to
some of these runs, so this is no blind test.

`benchmarks/public_jobs/two_runs.py` scores the intervals after calibration.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean, median
from tempfile import TemporaryDirectory

import click

from rehearsal import simulate
from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.profile_fit import fit_profile
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.calibrated_errors import (
    CALIBRATED_ERRORS_FILE,
    FORMAT_VERSION,
    CalibratedError,
)
from rehearsal.simulator.prediction.intervals.workload_categories import classify_workload
from rehearsal.simulator.prediction.stored_measurements import LoadedMeasurements
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from tools.fitting.observed_step_times import (
    Observation,
    is_fast_to_simulate,
    iter_observations,
    pick_evenly,
)

_NUM_CALIBRATION_RUNS = 3
_MAX_TEST_RUNS = 8
_DECIMAL_PLACES = 3


def group_by_site(files: Iterable[ScoreFile]) -> Iterator[list[Observation]]:
    """Yield the runs (two or more) of each score file and GPU type, smallest first."""
    for score_file in files:
        by_device: dict[str, list[Observation]] = defaultdict(list)
        for observation in filter(is_fast_to_simulate, iter_observations(score_file)):
            if observation.plan.source.rollout is None:
                by_device[observation.plan.cluster.device].append(observation)
        yield from (sorted(runs, key=_run_size) for runs in by_device.values() if runs[1:])


def _run_size(run: Observation) -> tuple[int, float]:
    plan = run.plan
    model = run.plan.built_model
    tokens_per_step = model.tokens_per_sample * plan.batch.global_
    return plan.world_size, model.parameters * tokens_per_step


def fit_runs(runs: Iterable[Observation], folder: str) -> dict[str, str]:
    """Write the profile of `calibrate`, without its diagnosis, and return the override for it."""
    plans = [
        make_measured_plan(run.plan, TrainingMeasurement(step_time=run.measured_time()))
        for run in runs
    ]
    path = Path(folder, "site.toml")
    with fit_profile(LoadedMeasurements(plans, [])) as fit:
        write_text(path, fit.text)
    return {"cluster.profile": str(path)}


def evaluate_site(runs: Sequence[Observation]) -> Iterator[CalibratedError]:
    """Calibrate on a cluster's smallest runs and yield step-time errors on larger ones."""
    num_measured = min(_NUM_CALIBRATION_RUNS, len(runs) - 1)
    measured = [(run.plan.source, run.measured_time()) for run in runs[:num_measured]]
    # The baseline only multiplies every prediction by one common factor.
    scale = geometric_mean(time / simulate(plan).step_time_s for plan, time in measured)
    with TemporaryDirectory() as folder:
        profile = fit_runs(runs[:num_measured], folder)
        for run in pick_evenly(runs[num_measured:], _MAX_TEST_RUNS):
            before = simulate(run.plan.source).step_time_s
            after = simulate(run.plan.source, overrides=profile)
            times = (before, scale * before, after.step_time_s)
            errors = (round(time / run.measured_time() - 1, _DECIMAL_PLACES) for time in times)
            device = run.plan.built_cluster.device.name
            regime = classify_workload(after.job)
            yield CalibratedError(run.table_name, run.source, device, regime, *errors)


def mean_by_organisation(
    rows: Iterable[CalibratedError], metric: Callable[[CalibratedError], float]
) -> list[float]:
    """Return the mean of `metric` per organisation, weighting its clusters equally."""
    values_by_organisation: dict[str, dict[tuple[str, str], list[float]]] = defaultdict(dict)
    for run_error in rows:
        values_by_organisation[run_error.source].setdefault(
            (run_error.table, run_error.device), []
        ).append(metric(run_error))
    return [
        fmean(map(fmean, values_by_site.values()))
        for values_by_site in values_by_organisation.values()
    ]


def format_error_table(rows: Sequence[CalibratedError]) -> str:
    """Format the step-time errors before and after calibration as a Markdown table."""
    lines = ["| step-time error | median source | mean source |", "| --- | --- | --- |"]
    methods: dict[str, Callable[[CalibratedError], float]] = {
        "without calibration": lambda row: abs(row.before),
        "rescaled by the same runs": lambda row: abs(row.rescaled),
        "calibrated": lambda row: abs(row.error),
    }
    for name, metric in methods.items():
        errors = mean_by_organisation(rows, metric)
        cells = (f"{100 * average(errors):.1f} %" for average in (median, fmean))
        lines.append(f"| {name} | {' | '.join(cells)} |")
    num_sources = len({row.source for row in rows})
    summary = f"The sample has {len(rows)} runs of {num_sources} sources."
    return "\n".join([*lines, "", summary, ""])


def evaluate_files(paths: Sequence[Path]) -> list[CalibratedError]:
    """Return the errors after calibration at every site of some score files or folders."""
    site_runs = list(group_by_site(read_score_files(paths)))
    rows: list[CalibratedError] = []
    with Progress("calibrating", len(site_runs)) as progress:
        for num_done, runs in enumerate(site_runs):
            progress.update(num_done, runs[0].table_name)
            with gc_disabled():
                rows += evaluate_site(runs)
    return rows


@click.command("tools.fitting.after_calibration")
@click.argument("files", nargs=-1, type=click.Path(exists=True, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Print the errors without writing them.")
def _command(files: Sequence[Path], dry_run: bool) -> None:
    """Calibrate on each published table's smallest runs, and print the errors on its others.

    The errors are written to calibration/fits/after-calibration.json, which takes about 10 CPU
    minutes. With score FILES, only those are evaluated and nothing is written.
    """
    rows = evaluate_files(files or [PUBLISHED_DIR])
    if not rows:
        raise click.UsageError("no file has two timed transformer runs on one kind of GPU")
    if not (dry_run or files):
        header = f'"format": {FORMAT_VERSION}, "columns": {json.dumps(CalibratedError._fields)}'
        body = ",\n".join(map(json.dumps, rows))
        write_text(CALIBRATED_ERRORS_FILE, f'{{{header}, "rows": [\n{body}\n]}}\n')
    click.echo(format_error_table(rows), nl=False)


def main(arguments: Sequence[str] = ()) -> int:
    """Run the program and return its exit code."""
    return run_program(_command, arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
