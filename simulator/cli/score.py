"""`simulate score`: predictions beside published measurements."""

# ruff: noqa: PLC0415 - bodies import what they need when they run

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from rehearsal.simulator.cli.options import debug_option, json_option, on_option
from rehearsal.simulator.cli.plans_and_results import print_json

_PUBLISHED = Path(__file__).parents[2] / "calibration" / "published"


@click.command()
@click.argument("files", metavar="[FILE...]", nargs=-1, type=click.Path(path_type=Path))
@json_option
@click.option("--rows", is_flag=True, help="Print every measured row, not only the summary.")
@click.option("--markdown", is_flag=True, help="Print the results as Markdown tables.")
@on_option
@debug_option
def score(files: Sequence[Path], as_json: bool, rows: bool, markdown: bool, on: str | None) -> None:
    """Compare predictions with published measurements.

    FILE is a score file: a TOML table of measured runs. Without FILE, all bundled
    tables are scored, which takes minutes on all CPU cores.

    Error = predicted / measured - 1, so a positive error means that time is
    overestimated. Bundled transformer tables are cross-validated: each is predicted
    with parameters that were fitted without its organisation.
    """
    report = _scored(files, rows) if files else _shipped_scored(rows, on)
    if as_json:
        print_json(report.to_json())
    elif markdown:
        click.echo(report.markdown(), nl=False)
    elif files or rows:
        click.echo(report.text())
    else:
        click.echo(_medians(report))
    if report.is_interrupted:
        raise KeyboardInterrupt


def _scored(files: Sequence[Path] | Path, rows: bool) -> Any:
    """Report on files, or on one."""
    # By name: imports run one way, and calibration is the last.
    scoring = import_module("rehearsal.calibration.scoring.score")
    return scoring.score_files([files] if isinstance(files, Path) else files, rows=rows)


def _shipped_scored(rows: bool, on: str | None) -> Any:
    """Report on all shipped files, of which every core takes one after the other.

    Each is said on stderr when it is finished, and stays there whatever comes.
    """
    from contextlib import suppress
    from functools import partial

    from rehearsal.simulator.prediction.sweeping.cores import Cores

    paths = sorted(_PUBLISHED.glob("*.toml"))
    reports: dict[Path, Any] = {}
    is_interrupted = True
    with suppress(KeyboardInterrupt), Cores(on, are_long=True) as cores:
        for place, report in cores.each(partial(_scored, rows=rows), paths):
            reports[paths[place]] = report
            name, median, count, _ = _cells(report.files[0])
            done = f"{len(reports)} of {len(paths)}"
            click.echo(f"{done}: {name}, median {median}, rows {count}", err=True)
        is_interrupted = False
    if not reports:
        raise KeyboardInterrupt
    files = tuple(reports[path].files[0] for path in paths if path in reports)
    report = reports[next(iter(reports))]
    return replace(report, files=files, is_interrupted=is_interrupted)


def _medians(report: Any) -> str:
    """Median error on each file, and where the files are."""
    from rehearsal.simulator.output.reporting.columns import aligned

    heading = ("file", "median", "rows", "measurements")
    cells = [heading, *map(_cells, report.files)]
    # The last column is to the left, like the first.
    table = aligned([row[:3] for row in cells], num_left=1)
    lines = [f"{line}  {row[3]}" for line, row in zip(table, cells, strict=True)]
    return "\n".join(
        [
            *lines,
            "",
            *([regimes, ""] if (regimes := report.regimes_text()) else []),
            report.coverage_text(),
            "",
            ("median: median of |predicted / measured - 1| over rows not used for fitting."),
            f"For details, run `simulate score FILE` on a file in {_PUBLISHED}",
        ]
    )


def _cells(file: Any) -> tuple[str, str, str, str]:
    """Name, median error, number of rows and title of a scored file."""
    errors = file.errors
    median, rows = (f"{errors.median:.1%}", errors.rows) if errors else ("-", 0)
    return Path(file.file.path).stem, median, str(rows), file.file.title
