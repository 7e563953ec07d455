"""Command line of the fit on microbenchmarks."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from rehearsal.calibration.fitting.microbenchmarks.layer import TABLES, Score, file_text, fit_layer
from rehearsal.calibration.program import run_program
from rehearsal.topologies.kernel_rates import FOLDER

_HEAD = ("held out", "bias", "no burst", "inherited", "unfitted")


def _line(score: Score) -> str:
    errors = ("" if math.isnan(each) else f"{each:.1%}" for each in score[3:])
    cells = "".join(f"{each:>10}" for each in errors)
    return f"{score.label:36}{score.device:16}{score.rows:5}{cells}".rstrip()


@click.command("fitting.microbenchmarks")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--write", is_flag=True, help="Replace the files in topologies/kernel_rates.")
def _fit(folder: Path, *, write: bool) -> None:
    """Fit kernel and NVLink rates on the tables in FOLDER, and print median errors."""
    if missing := [name for name in TABLES if not (folder / name).is_file()]:
        raise click.UsageError(f"{folder} lacks {', '.join(missing)}")
    rates, scores = fit_layer(folder, partial(click.echo, err=True))
    click.echo(f"{'':52}{'rows':>5}" + "".join(f"{each:>10}" for each in _HEAD))
    click.echo("\n".join(map(_line, scores)))
    for name, sections in rates.items() if write else ():
        (FOLDER / f"{name}.toml").write_text(file_text(sections), "utf-8")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit, arguments)


if __name__ == "__main__":
    sys.exit(main())
