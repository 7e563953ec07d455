"""Name some rows of a sweep, and the values that a key has in them, in few words."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import prod
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepAxis,
    SweepGrid,
    merge_phrases,
)
from rehearsal.simulator.output.reporting.key_words import name_value

_MAX_NAMED_VALUES = 3
_MAX_NAMED_POINTS = 8


def name_rows(grid: SweepGrid, rows: Sequence[int]) -> str:
    """Name rows by their indices. A key is left out if they have all of its many values."""
    by_row = {row: position for position, row in grid.rows.items()}
    positions = [by_row[row] for row in rows]
    if len(positions) == 1:
        return grid.describe(positions[0])
    labels = [[*dict.fromkeys(each[axis.index] for each in positions)] for axis in grid.axes]
    if len(positions) < prod(map(len, labels)):  # they are not every combination
        names = [*dict.fromkeys(map(grid.describe, positions))]
        if len(names) > _MAX_NAMED_POINTS + 1:
            names[_MAX_NAMED_POINTS:] = [f"and {len(names) - _MAX_NAMED_POINTS:,} more points"]
        return "; ".join(names)
    phrases = [
        (axis.keys, _name_labels(axis, labels[axis.index]))
        for axis in grid.axes
        if not len(labels[axis.index]) == len(axis.phrases) > 2
    ]
    return ", ".join(merge_phrases(phrases)) or "every row"


def _name_labels(axis: SweepAxis, labels: Sequence[str]) -> str:
    if axis.numbers and len(axis.keys) == 1 < len(labels):  # the unit once
        return axis.name_value(join_names(labels, "and"))
    return join_names([axis.phrases[label] for label in labels], "and")


def name_values(grid: SweepGrid, key: str, values: Mapping[Position, Any]) -> str:
    """Name the values of a key, each with the labels of the axis that decides it, if any."""
    known = {position: value for position, value in values.items() if value is not None}
    distinct = [*dict.fromkeys(known.values())]
    for axis in grid.axes:
        pairs = dict.fromkeys((each[axis.index], value) for each, value in known.items())
        by_label = dict(pairs.keys())
        is_everywhere = len(distinct) == 1 and len(by_label) == len(axis.phrases)
        if len(pairs) == len(by_label) and not is_everywhere:
            phrases = []
            for value in distinct:
                names = [axis.phrases[label] for label, own in pairs if own == value]
                phrases.append(f"{name_value(key, value)} with {join_names(names, 'or')}")
            if axis.numbers and len(phrases) > _MAX_NAMED_VALUES:
                return f"from {phrases[0]} to {phrases[-1]}"
            return "; ".join(phrases)
    if len(distinct) > 1 and all(type(value) is int for value in distinct):
        return name_value(key, join_names(sorted(distinct), "or"))
    return join_names([name_value(key, value) for value in distinct], "or")
