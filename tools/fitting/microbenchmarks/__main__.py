"""Command line of the microbenchmark fit."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click

from rehearsal.calibration.command_runner import run_program
from rehearsal.simulator.profiles.kernel_rates.references import COMPONENTS, KERNEL_RATES_DIR
from tools.fitting.microbenchmarks.fit_rates import (
    BenchmarkScore,
    fit_kernel_rates,
    format_rates_file,
)

_COLUMN_TITLES = ("held out", "bias", "no burst", "inherited", "by source")


def _format_score(score: BenchmarkScore) -> str:
    errors = ("" if math.isnan(error) else f"{error:.1%}" for error in score[3:])
    error_columns = "".join(f"{cell:>10}" for cell in errors)
    return f"{score.label:36}{score.device:16}{score.num_rows:5}{error_columns}".rstrip()


@click.command("tools.fitting.microbenchmarks")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--write", is_flag=True, help="Replace the files in simulator/profiles/kernel_rates.")
@click.option(
    "--only", multiple=True, type=click.Choice(COMPONENTS), help="Fit only this component."
)
def _fit_command(folder: Path, only: Sequence[str], *, write: bool) -> None:
    """Fit kernel and NVLink rates on the tables in FOLDER, and print median errors."""
    if (folder / "products.csv").is_file():  # FOLDER is the `kernels` subfolder itself
        folder = folder.resolve().parent
    try:
        rates, scores = fit_kernel_rates(folder, only or COMPONENTS, partial(click.echo, err=True))
    except FileNotFoundError as error:
        raise click.UsageError(
            f"{folder} lacks {Path(error.filename).relative_to(folder)}"
        ) from None
    click.echo(f"{'':52}{'rows':>5}" + "".join(f"{title:>10}" for title in _COLUMN_TITLES))
    click.echo("\n".join(map(_format_score, scores)))
    if write:
        for component, component_rates in rates.items():
            path = KERNEL_RATES_DIR / f"{component}.toml"
            path.write_text(format_rates_file(component_rates), "utf-8")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return the exit code."""
    return run_program(_fit_command, arguments)


if __name__ == "__main__":
    sys.exit(main())
