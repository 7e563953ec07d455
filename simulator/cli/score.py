"""`simulate score`: compare predictions with published measurements."""

# ruff: noqa: PLC0415 - lazy imports keep start-up fast

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.command_io import print_json, print_result
from rehearsal.simulator.cli.options import debug_option, json_option, on_option

_SCORING_MODULE = "rehearsal.calibration.scoring.entry_point"


@click.command()
@click.argument("files", metavar="[FILE...]", nargs=-1, type=click.Path(path_type=Path))
@json_option
@click.option("--rows", is_flag=True, help="Print every measured row, not only the summary.")
@click.option("--markdown", is_flag=True, help="Print the results as Markdown tables.")
@on_option
@debug_option
def score(files: Sequence[Path], as_json: bool, rows: bool, markdown: bool, on: str | None) -> None:
    """Compare predictions with published measurements.

    FILE is a score file: a TOML table of measured runs, collectives, kernels or GPU
    time per kernel class. Without FILE, all bundled tables of runs and collectives
    are scored, which takes minutes on all CPU cores.

    Error = predicted / measured - 1, so a positive error means that time is
    overestimated. Bundled transformer tables are cross-validated: each is predicted
    with parameters that were fitted without its organisation.
    """
    # Imported by name, because `calibration` is a layer above `simulator`.
    report = import_module(_SCORING_MODULE).score(files, rows=rows, on=on)
    if as_json:
        print_json(report.to_json())
    elif markdown:
        click.echo(report.markdown(), nl=False)
    elif files or rows:
        print_result(report.text())
    else:
        click.echo(_format_medians(report))
    if report.is_interrupted:
        raise KeyboardInterrupt


def _format_medians(report: Any) -> str:
    """Format the median prediction error for each file of measured runs."""
    from rehearsal.simulator.output.reporting.table_formatting import align_columns

    scoring = import_module(_SCORING_MODULE)
    heading = ("file", "median", "rows", "measurements")
    table_rows = [heading, *map(scoring.format_summary_cells, report.files)]
    # The last column is left-aligned, like the first.
    table_lines = align_columns([row[:3] for row in table_rows], num_left=1)
    lines = [f"{line}  {row[3]}" for line, row in zip(table_lines, table_rows, strict=True)]
    lines.append("")
    if accuracy_text := report.regimes_text():
        lines += [accuracy_text, ""]
    lines += [
        report.coverage_text(),
        "",
        "median: median of |predicted / measured - 1| over rows not used for fitting.",
        f"For details, run `simulate score FILE` on a file in {scoring.PUBLISHED_DIR}",
    ]
    return "\n".join(lines)
