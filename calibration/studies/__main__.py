"""Measure a cable, this machine, plans drawn at random, and orders of rings.

    python -m rehearsal.calibration.studies links
    python -m rehearsal.calibration.studies study --seed 1 --plans 40
    python -m rehearsal.calibration.studies real --seed 1 --plans 40
    python -m rehearsal.calibration.studies apart --seed 1 --plans 33
    python -m rehearsal.calibration.studies curves --seeds 10
    python -m rehearsal.calibration.studies orders
    python -m rehearsal.calibration.studies capacity
    python -m rehearsal.calibration.studies again real

The first needs `python -m rehearsal.calibration.fitting.links gloo-emulated` after it;
`all` does everything in this order. A study keeps every row that has run; `--resume`
goes on with those that have not. Without `--resume`, an existing file is first copied
to `NAME.1.bak`. `again` predicts the rows of a file anew, and runs nothing.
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

from rehearsal.calibration.fitting import links
from rehearsal.calibration.program import keep_backup, run_program
from rehearsal.calibration.studies import (
    apart_plans,
    capacity,
    learning_curves,
    real_plans,
    results,
    ring_orders,
    sending_cost,
    timed_plans,
    two_hosts,
)
from rehearsal.calibration.studies.rows import (
    Row,
    contended,
    errors_of,
    plan_key,
    resumed,
    stored_rows,
)
from rehearsal.calibration.torch_engine.errors import RankError
from rehearsal.simulator.cli.options import FILE

_LINKS = "gloo-emulated"
_LATER = "# These predictions were recomputed after the runs, by the `again` command."
_KINDS = {"study": timed_plans, "real": real_plans, "apart": apart_plans}
_COUNT = click.IntRange(min=1)
_LINK_REPEATS, _STUDY_REPEATS, _ORDER_REPEATS = 9, 3, 5


def main(words: Sequence[str] | None = None) -> int:
    """Do what is asked and return the exit code."""
    return run_program(_studies, words)


@click.group("studies")
def _studies() -> None:
    """Measure emulated networks and compare them with predictions.

    An interrupted study keeps its completed rows; continue it with --resume.
    """


def _study_options(command: Callable[..., None]) -> Callable[..., None]:
    options = (
        click.option("--seed", type=int, default=1, help="Random seed for generating plans."),
        click.option("--plans", type=_COUNT, default=40, help="Number of plans."),
        click.option(
            "--repeats", type=_COUNT, default=_STUDY_REPEATS, help="Number of steps to time."
        ),
        click.option("--predict", is_flag=True, help="Predict the plans without running them."),
        click.option("--resume", is_flag=True, help="Keep the rows already in the results file."),
        click.option("--write", type=FILE, help="Results file."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@_studies.command("links")
@click.option("--repeats", type=_COUNT, default=_LINK_REPEATS, help="Runs per case.")
def _links(repeats: int) -> None:
    """Measure one emulated link between two hosts."""
    for row in two_hosts.write(repeats):
        _print(f"{row['id']:40} {row['time_s']}")
    spent = []
    for sending in sending_cost.measure():
        spent.append(sending)
        case = f"{sending.pattern}-{sending.size}-{sending.rate}"
        _print(f"{case}: {sending.cores:.3f} s of CPU time")
    results.write(sending_cost.NAME, sending_cost.report(spent))


@_studies.command("orders")
@click.option("--repeats", type=_COUNT, default=_ORDER_REPEATS, help="Number of steps to time.")
def _orders(repeats: int) -> None:
    """Run ring all-reduce with topology-aware and mismatched rank orders."""
    factors = ring_orders.measure(ring_orders.CASES, repeats, _say_factor)
    results.write("ring-orders", ring_orders.report(factors))


def _say_factor(factor: ring_orders.Factor) -> None:
    _print(f"{factor.case.name:42}{factor.predicted_factor:8.3f}{factor.measured_factor:8.3f}")


@_studies.command("capacity")
def _capacity() -> None:
    """Measure this machine's total packet forwarding rate."""
    points = []
    for point in capacity.measure():
        points.append(point)
        _print(f"{point.hosts:3} hosts at {point.rate} Mbit/s {point.reached:8.1%}")
    results.write("emulated-capacity", capacity.report(points))


@_studies.command("study")
@_study_options
def _timed(**options: Any) -> None:
    """Predict random plans, then run them with sleeps in place of kernels."""
    _study(timed_plans, **options)


@_studies.command("real")
@_study_options
def _real(**options: Any) -> None:
    """Predict random plans, then run them with real kernels."""
    if not (options["resume"] or options["predict"]):
        real_plans.profile()
    _study(real_plans, **options)


@_studies.command("apart")
@_study_options
def _apart(**options: Any) -> None:
    """Predict random plans of asynchronous schemes, then run them."""
    _study(apart_plans, **options)


@_studies.command("curves")
@click.option("--seeds", type=_COUNT, default=10, help="Seeds per scheme.")
@click.option("--resume", is_flag=True, help="Keep the runs already in the results file.")
def _curves(seeds: int, resume: bool) -> None:
    """Compare simulated loss curves with real ones."""
    path = results.FOLDER / f"{learning_curves.NAME}.toml"
    runs = learning_curves.recorded_runs(path) if resume else []
    if not resume:
        keep_backup(path)
    writing = Lock()

    def keep(run: learning_curves.Run) -> None:
        with writing:
            runs.append(run)
            results.write(path, learning_curves.report(runs, seeds))
            _print(f"{run.scheme:24}seed {run.seed}{run.error:+8.1%}")

    learning_curves.measure(seeds, tuple(runs), keep)
    for scheme, error in learning_curves.median_errors(runs).items():
        _print(f"{scheme:24}median error {error:.1%}")


@_studies.command("again")
@click.argument("which", type=click.Choice(tuple(_KINDS)))
@click.option("--file", type=click.Path(path_type=Path), help="Results file.")
@click.option("--update", is_flag=True, help="Write the new predictions to the file.")
def _again(which: str, file: Path | None, update: bool) -> None:
    """Predict the measured rows again; print errors for each half and overall."""
    kind = _KINDS[which]
    path = file or results.FOLDER / f"{kind.NAME}.toml"
    every = [
        replace(kind.predicted(row.drawn), seen=row.seen, stored=row.stored) if row.seen else row
        for row in stored_rows(path, kind.FIGURES)
    ]
    if update:
        seed = results.read(path).get("seed", 1)
        results.write(path, [_LATER, *kind.report(every, seed)])
    rows = [row for row in every if row.seen]
    for row in rows:
        _print(f"{row.drawn.name:44}{row.predicted:8.3f}{row.error:+8.1%}")
    for name, some in (("even", rows[::2]), ("odd", rows[1::2]), ("all", rows)):
        errors = errors_of(some)
        if errors is not None:
            _print(
                f"{name:5}{errors.rows:3} plans, median error {errors.median:.1%}, "
                f"p90 {errors.p90:.1%}, bias {errors.bias:+.1%}"
            )


def _study(  # noqa: PLR0913 - the options of a command
    kind: ModuleType,
    *,
    seed: int,
    plans: int,
    repeats: int,
    predict: bool,
    resume: bool,
    write: Path | None,
) -> None:
    """Predict all plans of a study, then run those that have not run."""
    path = write or results.FOLDER / f"{kind.NAME}.toml"
    drawn: list[Row] = kind.predicted_rows(seed, plans)
    if predict:
        for row in drawn:
            _print(f"{row.drawn.name:44}{_figures(row)}")
        return
    rows, remarks = list(drawn), []
    if resume and path.exists():
        rows = resumed(stored_rows(path, kind.FIGURES), drawn)
        remarks = [_LATER] if _LATER in path.read_text("utf-8") else []
    else:
        keep_backup(path)
    wanted = set(map(plan_key, drawn))
    if others := sum(plan_key(row) not in wanted for row in rows):
        _print(f"kept {others} rows of plans that are not part of this study")
    for place, row in enumerate(rows):
        if row.seen is None and plan_key(row) in wanted:
            # The prediction is on disk before the run, and the result right after it.
            results.write(path, [*remarks, *kind.report(rows, seed)])
            rows[place] = _measured(kind, row, repeats)
            results.write(path, [*remarks, *kind.report(rows, seed)])
    _say_errors(rows)


def _measured(kind: ModuleType, row: Row, repeats: int) -> Row:
    """Run one plan; one that fails is said, and stays in the file for --resume."""
    try:
        done: Row = kind.measured(row, repeats)
    except RankError as error:
        _print(f"{row.drawn.name:44} FAILED: {error}")
        return row
    _say(done, is_as_predicted=kind.is_as_predicted(done))
    return done


def _figures(row: Row) -> str:
    others = (each for each in row.others.values() if isinstance(each, float))
    figures = [row.predicted, *others]
    return "".join(f"{figure:10.3f}" for figure in figures)


def _say(row: Row, *, is_as_predicted: bool) -> None:
    done = row.seen
    assert done is not None, "it has run"
    _print(
        f"{row.drawn.name:44}{row.predicted:8.3f}{done.time:8.3f}{row.error:+8.1%}"
        f"{done.others['load']:6.1f}{'' if is_as_predicted else ' OTHER BYTES'}"
    )


def _say_errors(rows: Sequence[Row]) -> None:
    errors, counted = errors_of(rows), contended(rows)
    if errors is None:
        return
    if left := sum(row.seen is None for row in rows):
        _print(f"{left} plans did not finish; continue with --resume")
    _print(
        f"{errors.rows} plans, median error {errors.median:.1%}, "
        f"p90 {errors.p90:.1%}, bias {errors.bias:+.1%}, worst {errors.worst:+.1%} "
        f"({errors.worst_id}); {counted['contended']} contended, "
        f"{counted['contended_between_ops']} between ops"
    )


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


@_studies.command("all")
@_study_options
@click.pass_context
def _all(context: click.Context, /, **options: Any) -> None:
    """Run the subcommands links, study, real, apart, orders and capacity."""
    if not options["predict"]:
        context.invoke(_links)
        if code := links.main([_LINKS]):
            context.exit(code)
    for name, command in (("study", _timed), ("real", _real), ("apart", _apart)):
        path = options["write"]
        if path and name != "study":  # the three would overwrite each other's rows
            path = path.with_stem(f"{path.stem}-{name}")
        context.invoke(command, **{**options, "write": path})
    if not options["predict"]:
        context.invoke(_orders)
        context.invoke(_capacity)


if __name__ == "__main__":
    sys.exit(main())
