"""Rows that a score file holds itself, each under its own [[row]]."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.calibration.score_files.context import ParseContext
from rehearsal.calibration.score_files.records import QUANTITIES, ScoreRow
from rehearsal.calibration.score_files.values import parse_positive
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.text.positions import KeyPath
from rehearsal.simulator.planning.text.suggestions import closest_name, format_choices

_ROW_ENTRY_KEYS = ("id", "set", "measured", "fit", "relative_to")
_ROW_HEADER = re.compile(r"^[ \t]*\[\[[ \t]*row[ \t]*\]\]", re.MULTILINE)


def parse_row_entries(context: ParseContext) -> list[ScoreRow]:
    """Parse a file's [[row]] entries, in order."""
    entries = context.mapping["row"]
    if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
        context.add_issue(("row",), "must be an array of tables", "start each row with [[row]]")
        return []
    text = context.collector.text
    line_numbers = [
        text.count("\n", 0, header.start()) + 1 for header in _ROW_HEADER.finditer(text)
    ]
    if len(line_numbers) != len(entries):  # inline syntax, such as row = [{...}]
        line_numbers = [1] * len(entries)
    return [
        _parse_row_entry(context, index, entry, f"{context.source}:{line_number}:1")
        for index, (entry, line_number) in enumerate(zip(entries, line_numbers, strict=True))
    ]


def _parse_row_entry(
    context: ParseContext, index: int, entry: dict[str, Any], location: str
) -> ScoreRow:
    path = ("row", index)
    for key, value in entry.items():
        if key in _ROW_ENTRY_KEYS or (
            isinstance(value, str) and not closest_name(key, _ROW_ENTRY_KEYS)
        ):
            continue  # other keys with text values are remarks
        hint = f"{format_choices(key, _ROW_ENTRY_KEYS)}; other keys must be text remarks"
        context.add_issue((*path, key), f"unknown key {format_value(key)}", hint)
    overrides = dict(_flatten_keys(context.get_table((*path, "set"))))
    for key in overrides:
        context.check_plan_key(key, (*path, "set", key))
    # Any other text under `outcome` is a remark, as it was before the key existed.
    is_oom = str(entry.get("outcome")).lower() == "oom"
    if "measured" not in entry and not is_oom:
        hint = 'add measured = { step_time_s = ... }, or outcome = "oom"'
        context.add_issue((*path, "measured"), "is missing", hint)
    measured = context.get_table((*path, "measured"))
    baseline_id = entry.get("relative_to", measured.get("relative_to"))
    is_fit = entry.get("fit", False)
    if not isinstance(is_fit, bool):
        message = f"must be true or false, got {format_value(is_fit)}"
        context.add_issue((*path, "fit"), message)
    return ScoreRow(
        id=str(entry.get("id", f"row {index + 1}")),
        location=location,
        overrides=overrides,
        measured={
            name: _parse_measured_value(context, name, value, (*path, "measured", name))
            for name, value in measured.items()
            if name != "relative_to"
        },
        is_fit=is_fit is True,
        relative_to=str(baseline_id or context.mapping.get("relative_to", "")),
        is_oom=is_oom,
    )


def _parse_measured_value(context: ParseContext, name: str, value: object, path: KeyPath) -> float:
    """Parse a measurement in SI units, or record an issue and return 1."""
    if not context.check_quantity(name, path):
        return 1.0
    try:
        return parse_positive(value, QUANTITIES.get(name, "s"))
    except ValueError as error:
        context.add_issue(path, str(error))
        return 1.0


def _flatten_keys(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (dotted key, value) pairs from nested or already dotted tables."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten_keys(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
