"""The command line of the fit."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import tomlkit

from rehearsal.calibration.command_runner import run_program
from rehearsal.simulator.prediction.intervals.table import TABLE_FILE, load_table
from rehearsal.simulator.process.atomic_write import write_text
from rehearsal.units import Ratio
from tools.fitting.unknowns.fit import fit_budget_share, fit_ends
from tools.fitting.unknowns.observations import Ends, Observations, get_table_ends
from tools.fitting.unknowns.runs import list_tables, predict_tables
from tools.fitting.unknowns.scores import (
    apply_table,
    format_orders,
    format_scores,
    leave_out_sources,
    score_orders,
    score_ranges,
)


def _write_table(ends: Ends, budget_share: Ratio) -> None:
    """Write the fitted values into the table, and keep its comments."""
    document: Any = tomlkit.parse(TABLE_FILE.read_text("utf-8"))
    document["budget"]["share"] = budget_share
    for name, row in load_table().unknowns.items():
        for side in row.prior:
            document["unknowns"][name][side] = ends[name][side]
    write_text(TABLE_FILE, tomlkit.dumps(document))


@click.command("tools.fitting.unknowns")
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Print the scores without writing the table.")
def _command(files: Sequence[Path], dry_run: bool) -> None:
    """Fit the table of unknowns, and print how it holds on sources that were left out in turn.

    This takes about two minutes. With score FILES, it prints how today's table holds on those, and
    fits nothing.
    """
    runs = predict_tables(files or list_tables())
    if not runs:
        raise click.UsageError("no file has a timed training run")
    observations = Observations(runs)
    if files:
        ranges = apply_table(observations, get_table_ends(), load_table().budget_share)
    else:
        ranges = leave_out_sources(observations)
    click.echo(format_scores(score_ranges(observations, ranges)))
    click.echo(f"\n{format_orders(score_orders(observations, ranges))}")
    if not (files or dry_run):
        weights = observations.weigh_tables()
        ends = fit_ends(observations, weights)
        _write_table(ends, fit_budget_share(observations, weights, ends))


if __name__ == "__main__":
    sys.exit(run_program(_command, None))
