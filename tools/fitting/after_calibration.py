"""Evaluate `calibrate --from-run` on the published transformer runs.

    python -m tools.fitting.after_calibration

writes `calibration/fits/after-calibration.json` in about 20 CPU minutes, and prints
a table of its errors. `fitting.joint` runs it too.

A site is the runs of one published table on one GPU type; it stands in for a user's cluster. The
test starts from parameters fitted without that table's organisation, calibrates them on the site's
three smallest runs, and predicts up to eight of the others. The largest run is never used for
calibration.

`benchmarks/public_jobs/two_runs.py` scores the intervals after calibration.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean, median

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.from_training.followed_measurements import fit_measurements
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.parameter_fit import record_fit
from rehearsal.calibration.from_training.setting_inference import apply_settings, infer_settings
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.calibrated_errors import (
    CALIBRATED_ERRORS_FILE,
    FORMAT_VERSION,
    CalibratedError,
)
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.simulator.prediction.intervals.sensitivity import (
    profile_with_parameters,
    step_time_at,
    step_time_with_profile,
)
from rehearsal.simulator.prediction.intervals.workload_categories import classify_workload
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.timing.measured_workloads import workload_factors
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


def evaluate_site(runs: Sequence[Observation]) -> Iterator[CalibratedError]:
    """Calibrate on a cluster's smallest runs and yield step-time errors on larger ones."""
    calibration_record = runs[: min(_NUM_CALIBRATION_RUNS, len(runs) - 1)]
    test_runs = runs[len(calibration_record) :]

    # Calibrate as a user would, from parameters that have never seen this organisation's runs.
    initial_values = load_held_out_values().get(runs[0].file.organisation, {})
    measurements = [
        make_measured_plan(run.plan, TrainingMeasurement(step_time=run.measured_time()))
        for run in calibration_record
    ]
    prior_values = {**default_parameter_values(), **initial_values}
    inference = infer_settings(measurements, prior_values)
    responses = inference.given.responses
    followed_runs, fit = fit_measurements(inference)
    record = record_fit(followed_runs, fit, initial_values)

    # The baseline only multiplies every prediction by one common factor.
    measured_times = [run.record.step_time_s for run in measurements]
    scale = geometric_mean(measured_times) / geometric_mean(run.times[0] for run in responses)
    for run in pick_evenly(test_runs, _MAX_TEST_RUNS):
        plan = apply_settings(run.plan, inference.settings)
        measured = run.measured_time()
        time_before = step_time_at(run.plan, initial_values)
        # The workload factors apply as far as the plan resembles the calibration runs.
        factors = workload_factors(plan.source, plan.built_model, record)
        values = {
            name: value * factors.get(name, 1.0)
            for name, value in (prior_values | fit.values).items()
        }
        profile = profile_with_parameters(plan, values)
        time_after = step_time_with_profile(plan, profile)
        regime = classify_workload(partition_plan(plan.with_profile(profile)))
        errors = (time / measured - 1 for time in (time_before, scale * time_before, time_after))
        rounded = (round(value, _DECIMAL_PLACES) for value in errors)
        yield CalibratedError(run.table_name, run.source, record.device, regime, *rounded)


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

    The errors are written to calibration/fits/after-calibration.json, which takes about 20 CPU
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
