"""`simulate PLAN.toml`: one plan, one report."""

from __future__ import annotations

from typing import Any

import click

from rehearsal.simulator.cli.group import DEFAULT
from rehearsal.simulator.cli.options import FILE, Aliased, check_outputs, json_option, plan_options
from rehearsal.simulator.cli.prediction import locating_refusals, predict_plan


@click.command(name=DEFAULT)
@plan_options
@json_option
@click.option(
    "--trace", type=FILE, help="Save the simulated timeline as a Chrome trace (opens in Perfetto)."
)
@click.option("--plot", type=FILE, help="Save a plot of the step time and memory breakdown.")
@click.option("--html", type=FILE, help="Save the full report as a self-contained HTML page.")
@click.option(
    "--plot-network",
    type=FILE,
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
    cls=Aliased,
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
    with locating_refusals(options["plan"], options["changes"]):
        predict_plan(**options)
