"""Compute, read and write the whole JSON reports of the plans in `small_plans.toml`.

A report is stored as lines of text, so that a diff shows which numbers moved. Zeros are left out
of tables, and the rows of a list have values only. A last line adds totals of what the
report hides.
"""

import tomllib
from contextlib import chdir
from functools import cache
from pathlib import Path

from rehearsal import Result, simulate
from tests.golden.hidden_totals import sum_hidden_quantities

FOLDER = Path(__file__).parent
REPORTS_FILE = FOLDER / "small_plans.txt"
PLANS = tomllib.loads((FOLDER / "small_plans.toml").read_text("utf-8"))
UNPINNED_KEYS = ("schema_version", "provenance")  # these change without a change of the model


def predict_report(plan):
    """Return the lines of a plan's report. Its `options` are arguments of `simulate`."""
    tables = {name: table for name, table in plan.items() if name != "options"}
    with chdir(FOLDER):
        result = simulate(tables, **plan.get("options", {}))
        report = result.to_json()
        if isinstance(result, Result):
            report["totals"] = sum_hidden_quantities(result)
    return format_report(report)


def format_report(report):
    """Return the lines of JSON data."""
    pinned = {key: value for key, value in report.items() if key not in UNPINNED_KEYS}
    return list(_format_table("report", pinned))


def _format_table(path, table):
    """Yield one line with the plain values of a table, then the lines of its tables and rows."""
    cells, nested_lines = [], []
    for key, value in table.items():
        name = f"{path}.{key}".removeprefix("report.")
        if isinstance(value, dict):
            nested_lines += _format_table(name, value)
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            nested_lines += [f"{name}: {_format_value(row)}" for row in value]
        elif (text := _format_value(value)) != "0":
            cells.append(f"{key} {text}")
    if cells:
        yield f"{path}: {', '.join(cells)}"
    yield from nested_lines


def _format_value(value):
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple):
        return " ".join(map(_format_value, value)) or "-"
    if isinstance(value, float):
        # Rounding removes what cancellation leaves of a zero, and adding 0.0 its sign.
        return f"{round(value, 12) + 0.0:.9g}"
    return str(value) or "-"


def parse_reports(text):
    """Return the lines of each report, by the name of its plan."""
    return {name.strip("[]"): lines for name, *lines in map(str.splitlines, text.split("\n\n"))}


@cache
def load_reports():
    return parse_reports(REPORTS_FILE.read_text("utf-8"))


def write_reports():
    """Rewrite `small_plans.txt` with the current reports."""
    blocks = ["\n".join([f"[{name}]", *predict_report(plan)]) for name, plan in PLANS.items()]
    REPORTS_FILE.write_text("\n\n".join(blocks) + "\n", "utf-8")
