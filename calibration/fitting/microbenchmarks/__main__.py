"""Command line of the microbenchmark fit."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.calibration.fitting.microbenchmarks.fit_rates import (
    REQUIRED_CSV_FILES,
    BenchmarkScore,
    fit_kernel_rates,
    format_rates_file,
)
from rehearsal.topologies.kernel_rates import KERNEL_RATES_DIR

_COLUMN_TITLES = ("held out", "bias", "no burst", "inherited", "unfitted")


def _format_score(score: BenchmarkScore) -> str:
    errors = ("" if math.isnan(error) else f"{error:.1%}" for error in score[3:])
    error_columns = "".join(f"{cell:>10}" for cell in errors)
    return f"{score.label:36}{score.device:16}{score.num_rows:5}{error_columns}".rstrip()


@click.command("fitting.microbenchmarks")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--write", is_flag=True, help="Replace the files in topologies/kernel_rates.")
def _fit_command(folder: Path, *, write: bool) -> None:
    """Fit kernel and NVLink rates on the tables in FOLDER, and print median errors."""
    if missing := [name for name in REQUIRED_CSV_FILES if not (folder / name).is_file()]:
        raise click.UsageError(f"{folder} lacks {', '.join(missing)}")
    rates, scores = fit_kernel_rates(folder, partial(click.echo, err=True))
    click.echo(f"{'':52}{'rows':>5}" + "".join(f"{title:>10}" for title in _COLUMN_TITLES))
    click.echo("\n".join(map(_format_score, scores)))
    for name, sections in rates.items() if write else ():
        (KERNEL_RATES_DIR / f"{name}.toml").write_text(format_rates_file(sections), "utf-8")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
