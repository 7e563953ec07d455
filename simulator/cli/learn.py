"""`simulate learn`: compare the convergence of synchronization schemes."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.command_io import (
    check_plot_path,
    load_training_plan,
    print_report,
    save_result,
)
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    check_output_paths,
    debug_option,
    json_option,
    set_option,
)
from rehearsal.simulator.cli.sweep_arguments import parse_over_options

_PROBLEMS = ("digits", "quadratic", "logistic", "completion")


@click.command()
@click.argument("plans", metavar="PLAN.toml...", nargs=-1, required=True)
@set_option
@debug_option
@json_option
@click.option(
    "--scheme",
    "schemes",
    metavar="'NAME KEY=VALUE ...'",
    multiple=True,
    help="Override the plan's synchronization scheme, e.g. 'local-sgd period=16'."
    " Repeat to compare schemes.",
)
@click.option(
    "--over",
    metavar="KEY=V1,V2,...",
    multiple=True,
    help="Repeat the comparison for each value of a plan key, e.g. cluster.network.link.",
)
@click.option(
    "--problem",
    type=click.Choice(_PROBLEMS),
    default=_PROBLEMS[0],
    show_default=True,
    help="Small proxy task that the simulated workers train on.",
)
@click.option(
    "--target",
    type=click.FloatRange(min=0, min_open=True),
    help="Target loss for the time-to-target columns. Each task has its own default.",
)
@click.option(
    "--rate",
    "--lr",
    "rates",
    type=click.FloatRange(min=0, min_open=True),
    multiple=True,
    help="Learning rate. If repeated, each plan is reported at its best learning rate.",
)
@click.option(
    "--by-staleness",
    is_flag=True,
    help="Divide the learning rate by each gradient's staleness (parameter-server schemes).",
)
@click.option(
    "--outer-momentum",
    type=click.FloatRange(min=0, max=1, max_open=True),
    default=0.9,
    show_default=True,
    help="Momentum of DiLoCo's outer optimizer.",
)
@click.option(
    "--batches",
    type=click.IntRange(min=1),
    default=300,
    show_default=True,
    help="Number of global batches to train on.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), default=0, show_default=True, help="Random seed."
)
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of loss against simulated time.")
def learn(  # noqa: PLR0913, PLR0917 - one parameter per option
    plans: Sequence[str],
    changes: Sequence[str],
    as_json: bool,
    schemes: Sequence[str],
    over: Sequence[str],
    plot: Path | None,
    **options: Any,
) -> None:
    """Compare the convergence of synchronization schemes on a small task.

    Simulated workers compute real gradients of the task, at the step and communication
    times predicted for each plan. The result is loss against simulated time.
    """
    from rehearsal.simulator.analyses.learning import learn as run_learning
    from rehearsal.simulator.analyses.learning.learn import vary_scheme

    sweep_values = parse_over_options(over)
    loaded_plans = [
        plan
        for path in plans
        for plan in vary_scheme(load_training_plan(path, changes, "learn"), schemes, "--scheme")
    ]
    check_plot_path(plot)
    check_output_paths(plans, plot)
    result = run_learning(loaded_plans, over=sweep_values, **options)
    print_report(result, as_json=as_json)
    save_result(result, None, plot)
