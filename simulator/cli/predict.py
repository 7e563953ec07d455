"""`simulate PLAN.toml`: one plan, one report."""

from __future__ import annotations

from typing import Any

import click

from rehearsal.simulator.cli.group import DEFAULT
from rehearsal.simulator.cli.options import (
    FILE,
    check_outputs,
    json_option,
    plan_options,
)
from rehearsal.simulator.cli.prediction import predict_plan


@click.command(name=DEFAULT)
@plan_options
@json_option
@click.option("--trace", type=FILE, help="Write a timeline for Perfetto.")
@click.option("--plot", type=FILE, help="Draw where the step time goes.")
@click.option(
    "--html", type=FILE, help="Write a page that says all, and opens offline."
)
@click.option("--plot-network", type=FILE, help="Draw the network, links by load.")
@click.option("--explain", is_flag=True, help="Add the critical path, priced.")
@click.option("--sources", is_flag=True, help="Add where the numbers come from.")
@click.option("--seed", type=int, default=0, show_default=True, help="Of all noise.")
@click.option("--replicas", type=click.IntRange(min=1), help="Repeat with new noise.")
@click.option(
    "--expand",
    is_flag=True,
    help="On a graph, send every message of a collective by itself: a slow check.",
)
@click.option("--unfolded", is_flag=True, hidden=True, help="Simulate every rank.")
def predict(**options: Any) -> None:
    """Predict one plan and print a report (what `simulate PLAN.toml` does)."""
    outputs = (options[name] for name in ("trace", "plot", "html", "plot_network"))
    check_outputs([options["plan"]], *outputs)
    predict_plan(**options)
