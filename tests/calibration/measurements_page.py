"""Regenerate `docs/measurements.md`, and list the tables whose errors have grown.

    python -m tests.calibration.measurements_page

takes about one CPU minute. The commit that updates the page explains every table that is listed.
"""

import subprocess
from pathlib import Path

import rehearsal

MEASUREMENTS_PAGE = Path(__file__).parents[2] / "docs" / "measurements.md"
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


def main():
    # Compare with the last commit, so that a second run lists the same tables.
    committed_page = subprocess.check_output(
        ["git", "show", f"HEAD:./{MEASUREMENTS_PAGE.name}"],
        cwd=MEASUREMENTS_PAGE.parent,
        encoding="utf-8",
    )
    report = rehearsal.score()
    if report.is_interrupted:
        raise KeyboardInterrupt
    page = report.markdown()
    MEASUREMENTS_PAGE.write_text(page, "utf-8")
    regressions = list_regressions(committed_page, page)
    heading = f"Tables more than {MAX_UNEXPLAINED_POINTS} points worse than in the last commit:"
    print(heading, *(regressions or ["none"]), sep="\n  ")  # noqa: T201


if __name__ == "__main__":
    main()
