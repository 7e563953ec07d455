"""The generator of `docs/measurements.md` lists the tables that got worse."""

from tests.calibration.scoring.measurements_page import (
    MEASUREMENTS_PAGE,
    list_regressions,
    read_mean_errors,
)


def make_page(**mean_errors):
    rows = [f"| `{name}` | {mean} % | `step_time_s` |" for name, mean in mean_errors.items()]
    header = ["| file | mean | quantity |", "| --- | --- | --- |"]
    return "\n".join(["# Title", "## Section", *header, *rows])


def test_only_tables_more_than_three_points_worse_are_listed():
    old = make_page(worse=2.0, at_limit=1.4, better=20.0, removed=1.0)
    new = make_page(worse=5.1, at_limit=4.4, better=2.0, added=50.0)
    assert list_regressions(old, new) == ["`worse`, `step_time_s`: mean error 2.0 % -> 5.1 %"]


def test_errors_of_time_and_memory_are_read_for_every_published_file():
    errors = read_mean_errors(MEASUREMENTS_PAGE.read_text("utf-8"))
    paths = (MEASUREMENTS_PAGE.parents[1] / "calibration" / "published").glob("*.toml")
    assert {file for file, _ in errors} == {f"`{path.stem}`" for path in paths}
    assert ("`torchtitan`", "`step_time_s`") in errors
    assert ("`torchtitan`", "`memory_reserved_bytes`") in errors
