"""Run the validation studies on emulated networks.

    python -m tools.studies links
    python -m tools.studies study --seed 1 --plans 40
    python -m tools.studies real --seed 1 --plans 40
    python -m tools.studies apart --seed 1 --plans 33
    python -m tools.studies curves --seeds 10
    python -m tools.studies orders
    python -m tools.studies again real

After `links`, run `python -m tools.fitting.links gloo-emulated`. `all` runs
the studies in this order. Every finished row is saved, and `--resume` runs the rest. Without
`--resume`, an existing file is first copied to `NAME.1.bak`. `again` recomputes a file's
predictions without running anything.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from threading import Lock
from types import ModuleType
from typing import Any

import click

from rehearsal.calibration.backend.errors import RankError
from rehearsal.calibration.command_runner import run_program
from rehearsal.simulator.cli.options import OUTPUT_FILE
from rehearsal.simulator.process.atomic_write import back_up
from tools.data_folders import RESULTS_DIR
from tools.fitting import links
from tools.studies import (
    async_plans,
    comm_cpu_cost,
    learning_curves,
    real_kernel_plans,
    results_file,
    ring_orders,
    sleep_kernel_plans,
    two_host_link,
)
from tools.studies.study_records import (
    StudyRow,
    count_contended,
    load_rows,
    merge_for_resume,
    plan_key,
    summarize_rows,
)

_LINK_PROFILE = "gloo-emulated"
_RECOMPUTED_REMARK = "# These predictions were recomputed after the runs, by the `again` command."
_STUDY_MODULES = {"study": sleep_kernel_plans, "real": real_kernel_plans, "apart": async_plans}
_POSITIVE_INT = click.IntRange(min=1)
_LINK_REPEATS = 9
_STUDY_REPEATS = 3
_ORDER_REPEATS = 5


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_studies, arguments)


@click.group("tools.studies")
def _studies() -> None:
    """Measure emulated networks and compare them with predictions.

    An interrupted study keeps its completed rows; continue it with --resume.
    """


def _study_options(command: Callable[..., None]) -> Callable[..., None]:
    options = (
        click.option("--seed", type=int, default=1, help="Random seed for generating plans."),
        click.option("--plans", type=_POSITIVE_INT, default=40, help="Number of plans."),
        click.option(
            "--repeats", type=_POSITIVE_INT, default=_STUDY_REPEATS, help="Number of steps to time."
        ),
        click.option("--predict", is_flag=True, help="Predict the plans without running them."),
        click.option("--resume", is_flag=True, help="Keep the rows already in the results file."),
        click.option("--write", type=OUTPUT_FILE, help="Results file."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@_studies.command("links")
@click.option("--repeats", type=_POSITIVE_INT, default=_LINK_REPEATS, help="Runs per case.")
def _links(repeats: int) -> None:
    """Measure one emulated link between two hosts."""
    for row in two_host_link.measure_and_write(repeats):
        click.echo(f"{row['id']:40} {row['time_s']}")
    cpu_costs = []
    for cpu_cost in comm_cpu_cost.measure_cpu_costs():
        cpu_costs.append(cpu_cost)
        case = f"{cpu_cost.pattern}-{cpu_cost.size}-{cpu_cost.rate}"
        click.echo(f"{case}: {cpu_cost.cpu_time:.3f} s of CPU time")
    results_file.write(comm_cpu_cost.NAME, comm_cpu_cost.format_report(cpu_costs))


@_studies.command("orders")
@click.option(
    "--repeats", type=_POSITIVE_INT, default=_ORDER_REPEATS, help="Number of steps to time."
)
def _orders(repeats: int) -> None:
    """Run ring all-reduce with topology-aware and mismatched rank orders."""
    slowdowns = ring_orders.measure_slowdowns(ring_orders.CASES, repeats, _print_slowdown)
    results_file.write("ring-orders", ring_orders.format_report(slowdowns))


def _print_slowdown(slowdown: ring_orders.OrderSlowdown) -> None:
    click.echo(
        f"{slowdown.case.name:42}{slowdown.predicted_factor:8.3f}{slowdown.measured_factor:8.3f}"
    )


@_studies.command("study")
@_study_options
def _timed(**options: Any) -> None:
    """Predict random plans, then run them with sleeps in place of kernels."""
    _run_study(sleep_kernel_plans, **options)


@_studies.command("real")
@_study_options
def _real(**options: Any) -> None:
    """Predict random plans, then run them with real kernels."""
    # A resumed study must keep the profile that its stored predictions used.
    if not (options["resume"] or options["predict"]):
        real_kernel_plans.write_profile()
    _run_study(real_kernel_plans, **options)


@_studies.command("apart")
@_study_options
def _apart(**options: Any) -> None:
    """Predict random plans of asynchronous schemes, then run them."""
    _run_study(async_plans, **options)


@_studies.command("curves")
@click.option("--seeds", type=_POSITIVE_INT, default=10, help="Seeds per scheme.")
@click.option("--resume", is_flag=True, help="Keep the runs already in the results file.")
def _curves(seeds: int, resume: bool) -> None:
    """Compare simulated loss curves with real ones."""
    path = RESULTS_DIR / f"{learning_curves.NAME}.toml"
    runs = learning_curves.load_runs(path) if resume else []
    if not resume:
        back_up(path)
    write_lock = Lock()

    def save_run(run: learning_curves.TimeToLoss) -> None:
        with write_lock:
            runs.append(run)
            results_file.write(path, learning_curves.format_report(runs, seeds))
            click.echo(f"{run.scheme:24}seed {run.seed}{run.error:+8.1%}")

    learning_curves.run_all_schemes(seeds, tuple(runs), save_run)
    for scheme, error in learning_curves.median_errors(runs).items():
        click.echo(f"{scheme:24}median error {error:.1%}")


@_studies.command("again")
@click.argument("which", type=click.Choice(tuple(_STUDY_MODULES)))
@click.option("--file", type=click.Path(path_type=Path), help="Results file.")
@click.option("--update", is_flag=True, help="Write the new predictions to the file.")
def _again(which: str, file: Path | None, update: bool) -> None:
    """Predict the measured rows again; print errors for each half and overall."""
    study = _STUDY_MODULES[which]
    path = file or RESULTS_DIR / f"{study.NAME}.toml"
    # Rows that have not run yet keep their predictions, and stay in the file.
    all_rows = []
    for row in load_rows(path, study.METRIC_NAMES):
        if row.measurement:
            predicted = study.predict_row(row.sampled_plan)
            all_rows.append(
                replace(predicted, measurement=row.measurement, stored_keys=row.stored_keys)
            )
        else:
            all_rows.append(row)
    if update:
        seed = results_file.read(path).get("seed", 1)
        results_file.write(path, [_RECOMPUTED_REMARK, *study.format_report(all_rows, seed)])
    rows = [row for row in all_rows if row.measurement]
    for row in rows:
        click.echo(f"{row.sampled_plan.name:44}{row.predicted_time:8.3f}{row.error:+8.1%}")
    for name, subset in (("even", rows[::2]), ("odd", rows[1::2]), ("all", rows)):
        errors = summarize_rows(subset)
        if errors is not None:
            click.echo(
                f"{name:5}{errors.rows:3} plans, median error {errors.median:.1%}, "
                f"p90 {errors.p90:.1%}, bias {errors.bias:+.1%}"
            )


def _run_study(  # noqa: PLR0913 - one per command-line option
    study: ModuleType,
    *,
    seed: int,
    plans: int,
    repeats: int,
    predict: bool,
    resume: bool,
    write: Path | None,
) -> None:
    """Predict all plans of a study, then run those that have no measurement yet."""
    path = write or RESULTS_DIR / f"{study.NAME}.toml"
    sampled_rows: list[StudyRow] = study.sample_predicted_rows(seed, plans)
    if predict:
        for row in sampled_rows:
            click.echo(f"{row.sampled_plan.name:44}{_format_predictions(row)}")
        return
    rows = list(sampled_rows)
    remarks = []
    if resume and path.exists():
        rows = merge_for_resume(load_rows(path, study.METRIC_NAMES), sampled_rows)
        remarks = [_RECOMPUTED_REMARK] if _RECOMPUTED_REMARK in path.read_text("utf-8") else []
    else:
        back_up(path)
    plan_keys = set(map(plan_key, sampled_rows))
    if num_foreign := sum(plan_key(row) not in plan_keys for row in rows):
        click.echo(f"kept {num_foreign} rows of plans that are not part of this study")
    for index, row in enumerate(rows):
        if row.measurement is None and plan_key(row) in plan_keys:
            # The prediction is on disk before the run, and the result right after it.
            results_file.write(path, [*remarks, *study.format_report(rows, seed)])
            rows[index] = _run_plan(study, row, repeats)
            results_file.write(path, [*remarks, *study.format_report(rows, seed)])
    _print_summary(rows)


def _run_plan(study: ModuleType, row: StudyRow, repeats: int) -> StudyRow:
    """Run one study plan and return its result. On failure, print it and return `row`."""
    try:
        measured_row: StudyRow = study.measure_row(row, repeats)
    except RankError as error:
        click.echo(f"{row.sampled_plan.name:44} FAILED: {error}")
        return row
    _print_row(measured_row, is_as_predicted=study.is_as_predicted(measured_row))
    return measured_row


def _format_predictions(row: StudyRow) -> str:
    extra_predictions = (
        value for value in row.extra_predictions.values() if isinstance(value, float)
    )
    predictions = [row.predicted_time, *extra_predictions]
    return "".join(f"{prediction:10.3f}" for prediction in predictions)


def _print_row(row: StudyRow, *, is_as_predicted: bool) -> None:
    measurement = row.measurement
    assert measurement is not None, "the plan must have run"
    click.echo(
        f"{row.sampled_plan.name:44}{row.predicted_time:8.3f}{measurement.median_time:8.3f}"
        f"{row.error:+8.1%}"
        f"{measurement.metrics['load']:6.1f}{'' if is_as_predicted else ' OTHER BYTES'}"
    )


def _print_summary(rows: Sequence[StudyRow]) -> None:
    errors = summarize_rows(rows)
    contention_counts = count_contended(rows)
    if errors is None:
        return
    if num_unfinished := sum(row.measurement is None for row in rows):
        click.echo(f"{num_unfinished} plans did not finish; continue with --resume")
    click.echo(
        f"{errors.rows} plans, median error {errors.median:.1%}, "
        f"p90 {errors.p90:.1%}, bias {errors.bias:+.1%}, worst {errors.worst:+.1%} "
        f"({errors.worst_id}); {contention_counts['contended']} contended, "
        f"{contention_counts['contended_between_ops']} between ops"
    )


@_studies.command("all")
@_study_options
@click.pass_context
def _all(context: click.Context, /, **options: Any) -> None:
    """Run the subcommands links, study, real, apart and orders."""
    if not options["predict"]:
        context.invoke(_links)
        if code := links.main([_LINK_PROFILE]):
            context.exit(code)
    for name, command in (("study", _timed), ("real", _real), ("apart", _apart)):
        path = options["write"]
        if path and name != "study":  # the three would overwrite each other's rows
            path = path.with_stem(f"{path.stem}-{name}")
        context.invoke(command, **{**options, "write": path})
    if not options["predict"]:
        context.invoke(_orders)


if __name__ == "__main__":
    sys.exit(main())
