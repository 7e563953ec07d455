"""Write `docs/measurements.md` and the generated tables of `accuracy.md`."""

import sys
from contextlib import redirect_stderr
from io import StringIO

import rehearsal
from rehearsal.calibration.tools.fitting.intervals import format_intervals_table
from rehearsal.calibration.tools.fitting.ratio_ranges import (
    format_order_table,
    format_ranges_table,
    format_scaling_table,
    load_ratios,
)
from tests.paths import ROOT

MEASUREMENTS_PAGE = ROOT / "docs" / "measurements.md"
ACCURACY_PAGE = MEASUREMENTS_PAGE.with_name("accuracy.md")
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


def replace_table(page, table):
    """Replace the table of a page that has the same header, and any paragraphs that go with it."""
    paragraphs, new = page.split("\n\n"), table.rstrip("\n").split("\n\n")
    header = table.splitlines()[0]
    (start,) = (index for index, text in enumerate(paragraphs) if text.startswith(header))
    paragraphs[start : start + len(new)] = new
    return "\n\n".join(paragraphs).rstrip("\n") + "\n"


def write_accuracy_pages():
    """Score the published tables, which takes about one CPU minute, and write both pages."""
    with redirect_stderr(sys.stderr if sys.stderr.isatty() else StringIO()):  # a line per table
        report = rehearsal.score()
    if report.is_interrupted:
        raise KeyboardInterrupt
    accuracy = ACCURACY_PAGE.read_text("utf-8")
    for table in (
        format_intervals_table(),
        format_ranges_table(load_ratios()),
        format_scaling_table(load_ratios()),
        format_order_table(load_ratios()),
    ):
        accuracy = replace_table(accuracy, table)
    MEASUREMENTS_PAGE.write_text(report.markdown(), "utf-8")
    ACCURACY_PAGE.write_text(accuracy, "utf-8")
