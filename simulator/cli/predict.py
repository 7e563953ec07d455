"""`simulate PLAN.toml`: predict one plan and print its report."""

from __future__ import annotations

from typing import Any

import click

from rehearsal.simulator.cli.group import DEFAULT_COMMAND
from rehearsal.simulator.cli.options import (
    OUTPUT_FILE,
    AliasedOption,
    check_outputs,
    json_option,
    plan_options,
)
from rehearsal.simulator.cli.prediction import locate_limit_errors, predict_plan


@click.command(name=DEFAULT_COMMAND)
@plan_options
@json_option
@click.option(
    "--trace",
    type=OUTPUT_FILE,
    help="Save the simulated timeline as a Chrome trace (opens in Perfetto).",
)
@click.option("--plot", type=OUTPUT_FILE, help="Save a plot of the step time and memory breakdown.")
@click.option(
    "--html", type=OUTPUT_FILE, help="Save the full report as a self-contained HTML page."
)
@click.option(
    "--plot-network",
    type=OUTPUT_FILE,
    help="Save a plot of the network topology with the load on each link.",
)
@click.option(
    "--explain",
    is_flag=True,
    help="Also print the critical path and how each operation on it was estimated.",
)
@click.option(
    "--sources",
    is_flag=True,
    help="Also print the sources of the hardware and calibration constants.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed.")
@click.option(
    "--replicas",
    "--trials",
    "replicas",
    cls=AliasedOption,
    type=click.IntRange(min=1),
    help="Number of Monte Carlo trials, each with its own seed; reports the spread.",
)
@click.option(
    "--expand",
    is_flag=True,
    help="Simulate each point-to-point message of every collective on the network"
    " topology (slow; for cross-checking).",
)
@click.option(
    "--unfolded",
    is_flag=True,
    hidden=True,
    help="Simulate every rank instead of one per group of identical ranks.",
)
def predict(**options: Any) -> None:
    """Predict one plan and print a report (the default command)."""
    outputs = (options[name] for name in ("trace", "plot", "html", "plot_network"))
    check_outputs([options["plan"]], *outputs)
    with locate_limit_errors(options["plan"], options["changes"]):
        predict_plan(**options)
