"""Write `docs/measurements.md`."""

import sys
from contextlib import redirect_stderr
from io import StringIO

import rehearsal
from tests.paths import ROOT

MEASUREMENTS_PAGE = ROOT / "docs" / "measurements.md"
MAX_UNEXPLAINED_POINTS = 3


def read_mean_errors(page):
    """Return the mean error in percent of each table on a page, by file and quantity."""
    errors = {}
    for section in page.split("\n## ")[1:]:
        header, _, *rows = (
            line[2:-2].split(" | ") for line in section.splitlines() if line.startswith("| ")
        )
        if "quantity" not in header:  # a summary, or the errors of other predictors
            continue
        for row in rows:
            cells = dict(zip(header, row, strict=False))
            if cells["mean"].endswith("%"):
                errors[cells["file"], cells["quantity"]] = float(cells["mean"].removesuffix("%"))
    return errors


def list_regressions(old_page, new_page):
    """Return a line for each table whose mean error grew by more than the allowed points."""
    old_errors = read_mean_errors(old_page)
    return [
        f"{', '.join(table)}: mean error {old_errors[table]} % -> {error} %"
        for table, error in read_mean_errors(new_page).items()
        if table in old_errors and round(error - old_errors[table], 1) > MAX_UNEXPLAINED_POINTS
    ]


def write_measurements_page():
    """Score the published tables, which takes about one CPU minute, and write the page."""
    with redirect_stderr(sys.stderr if sys.stderr.isatty() else StringIO()):  # a line per table
        report = rehearsal.score()
    if report.is_interrupted:
        raise KeyboardInterrupt
    MEASUREMENTS_PAGE.write_text(report.markdown(), "utf-8")
