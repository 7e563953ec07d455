"""How a threshold is named in a cell, a plot's legend and an answer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    MAX_NAMED_CURVES,
    CurveScan,
    Threshold,
)
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.table import DASH, Column


class Words(NamedTuple):
    """The heading of a kind's column, and what an answer says before a value or without one."""

    heading: str
    minimum: str
    maximum: str = ""
    always: str = ""
    never: str = ""

    def get_verb(self, threshold: Threshold) -> str:
        """Return the words before a threshold's value."""
        return self.minimum if threshold.is_minimum else self.maximum


KNEE_HEADING = "stops paying"
WORDS = {
    "limit": Words(
        "within the limits",
        "needs at least",
        "allows at most",
        "is met at {span}",
        "is missed at {span}",
    ),
    "memory": Words(
        "fits", "fits from", "fits up to", "fits at {span}", "is near or beyond OOM at {span}"
    ),
    "crossing": Words("best", "from"),
    "knee": Words(
        KNEE_HEADING,
        "stops paying beyond",
        "",
        "does not pay beyond {first}",
        "still pays at {last}",
    ),
}


def label_threshold(axis: SweepAxis, threshold: Threshold, curve: str) -> str:
    """Name a threshold in a legend, such as `fits up to 8,192 tokens`."""
    text = f"{WORDS[threshold.kind].get_verb(threshold)} {axis.name_value(threshold.setting)}"
    if threshold.kind == "crossing":
        return f"{curve} is best {text}"
    changes = threshold.changes.items() if threshold.kind == "memory" else ()
    return ", ".join([text, *(name_value(*change) for change in changes)])


def select_tabled(scans: Sequence[CurveScan], kind: str) -> list[CurveScan]:
    """Return the scans of one kind if they have a column, being too many for the answer."""
    found = [scan for scan in scans if scan.kind == kind]
    max_named = 1 if kind == "crossing" else MAX_NAMED_CURVES
    return found if len(found) > max_named and any(scan.thresholds for scan in found) else []


def list_threshold_columns(grid: SweepGrid, scans: Sequence[CurveScan]) -> list[Column[Position]]:
    """Return a column of each curve's thresholds, if there are too many for the answer."""
    if not (axis := grid.numeric_axis):
        return []
    columns: list[Column[Position]] = []
    for kind, words in WORDS.items():
        if found := select_tabled(scans, kind):
            cells = {axis.move(scan.position, ""): format_scan(axis, scan) for scan in found}

            def get(position: Position, cells: dict[Position, str] = cells) -> str | None:
                return cells.get(axis.move(position, ""))

            columns.append(Column(None, words.heading, get, role="answer", is_text=True))
    return columns


def format_scan(axis: SweepAxis, scan: CurveScan) -> str:
    """Return the cell of a curve's thresholds, such as `from 4 up to 16`."""
    values = [(each.is_minimum, axis.label_value(each.setting)) for each in scan.thresholds]
    if scan.kind == "knee" and values:
        return f"at {values[0][1]}"
    if scan.kind == "knee":
        return f"at {next(iter(axis.phrases))}" if scan.holds else DASH
    parts = (f"{'from' if is_minimum else 'up to'} {value}" for is_minimum, value in values)
    return " ".join(parts) or ("always" if scan.holds else "never")
