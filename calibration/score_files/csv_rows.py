"""Convert a CSV table to score rows, using the score file's column mapping."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import isfinite
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.calibration.score_files.number_parsing import (
    is_nearly_integer,
    is_number,
    parse_scaled,
)
from rehearsal.calibration.score_files.parse_context import ParseContext
from rehearsal.calibration.score_files.records import (
    CLASS_QUANTITIES,
    OUTCOMES,
    QUANTITIES,
    ScoreRow,
)
from rehearsal.parsing.csv_reader import CsvTable
from rehearsal.parsing.integer_parsing import coerce_integer
from rehearsal.parsing.name_matching import format_choices, match_name
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.planning.text.overrides import parse_value
from rehearsal.simulator.planning.text.toml_positions import KeyPath

_ROW_KEYS = ("id", "fit", "relative_to", "outcome")


class _ColumnMap(NamedTuple):
    """Maps a CSV column to a plan key, a measured quantity or a row field such as `id`."""

    column: str
    key: str
    scale: float


def parse_csv_rows(context: ParseContext, table: CsvTable) -> list[ScoreRow]:
    """Convert CSV lines to `ScoreRow`s; return [] if the column mapping is invalid."""
    column_maps = _parse_column_maps(context, table)
    derived_maps = _parse_derived_keys(context, table)
    fit_mask = _parse_fit_mask(context, len(table.cells))
    # The outcome comes first, because it says whether measurements may be missing.
    column_maps.sort(key=lambda column_map: column_map.key != "outcome")
    if not any(column_map.key.startswith(("measured.", "outcome")) for column_map in column_maps):
        hint = 'add e.g. time_ms = { to = "measured.step_time_s" }'
        context.add_issue(("columns",), "no column is mapped to a measured quantity", hint)
    if context.issues:
        return []
    score_rows = []
    for cells, line_number, is_row_fit in zip(
        table.cells, table.line_numbers, fit_mask, strict=True
    ):
        builder = _RowBuilder(context, f"{table.path}:{line_number}:1")
        for column_map in column_maps:
            builder.add_cell(column_map, cells[column_map.column])
        for column_map in derived_maps:
            builder.add_scaled_cell(column_map, cells[column_map.column])
        score_rows.append(
            ScoreRow(
                id=builder.text_fields.get("id", f"line {line_number}"),
                location=builder.location,
                overrides=builder.overrides,
                measured=builder.measured,
                is_fit=builder.flags.get("fit", is_row_fit),
                relative_to=builder.text_fields.get("relative_to", context.tables.relative_to),
                is_oom=builder.is_oom,
            )
        )
    return score_rows


def _parse_column_maps(context: ParseContext, csv_table: CsvTable) -> list[_ColumnMap]:
    """Parse the score file's `[columns]` section, which maps CSV columns to keys."""
    column_maps: list[_ColumnMap] = []
    for column, target in context.tables.columns.items():
        path = ("columns", column)
        header = _find_column(context, column, path, csv_table)
        key = _check_mapped_key(context, target.to, path)
        if key in (existing.key for existing in column_maps):
            context.add_issue(path, f"another column is already mapped to {key}")
        column_maps.append(_ColumnMap(header, key, target.scale))
    return column_maps


def _find_column(context: ParseContext, column: str, path: KeyPath, csv_table: CsvTable) -> str:
    """Return the header that matches `column` in any letter case; report it if there is none."""
    headers = csv_table.columns
    header = column if column in headers else match_name(column, headers)
    if header is None:
        message = f"{Path(csv_table.path).name} has no column {format_value(column)}"
        context.add_issue(path, message, format_choices(column, headers))
    return header or column


def _check_mapped_key(context: ParseContext, key: str, path: KeyPath) -> str:
    """Return the row field, quantity or canonical plan key that a column is mapped to."""
    prefix, _, name = key.partition(".")
    if prefix == "measured":
        context.check_quantity(name, path)
    elif key not in _ROW_KEYS:
        return context.check_plan_key(key, path)
    return key


def _parse_derived_keys(context: ParseContext, csv_table: CsvTable) -> list[_ColumnMap]:
    """Parse the score file's `[derived]` section: plan keys that are a column times a factor."""
    column_maps = []
    for name, derived in context.tables.derived.items():
        path = ("derived", name)
        key = context.check_plan_key(name, path)
        header = _find_column(context, derived.column, path, csv_table)
        column_maps.append(_ColumnMap(header, key, derived.multiply_by / derived.divide_by))
    return column_maps


def _parse_fit_mask(context: ParseContext, num_rows: int) -> list[bool]:
    """Return for each row whether `fit_every` or `fit_rows` marks it as fitted."""
    fit_every = context.tables.fit_every
    fit_rows = context.tables.fit_rows
    if fit_every:
        return [index % fit_every == 0 for index in range(num_rows)]
    for index in fit_rows:
        if not 0 <= index < num_rows:
            message = f"row {index} does not exist: the table has {num_rows} rows, numbered from 0"
            context.add_issue(("fit_rows",), message)
    return [index in fit_rows for index in range(num_rows)]


@dataclass(slots=True)
class _RowBuilder:
    """Accumulates the cells of one CSV line into the fields of a row."""

    context: ParseContext
    location: str
    overrides: dict[str, Any] = field(default_factory=dict)
    measured: dict[str, float] = field(default_factory=dict)
    text_fields: dict[str, str] = field(default_factory=dict)
    flags: dict[str, bool] = field(default_factory=dict)
    is_oom: bool = False

    def add_cell(self, column_map: _ColumnMap, cell: str) -> None:
        """Store one cell as a measurement, a row field or a plan override, as its column maps.

        An empty override keeps the base plan's value. Unless the run was out of memory, the
        measurement named by `meta.quantity` must not be empty.
        """
        prefix, _, name = column_map.key.partition(".")
        if prefix == "measured":
            is_optional = name in CLASS_QUANTITIES or name != self._main_quantity(name)
            if not cell and (self.is_oom or is_optional):
                return
            try:
                unit = QUANTITIES.get(name, "s")
                self.measured[name] = parse_scaled(cell, unit, column_map.scale)
            except ValueError as error:
                self._add_issue(column_map.column, str(error))
        elif column_map.key == "fit":
            if cell.lower() not in {"true", "false", "1", "0", ""}:
                self._add_issue(
                    column_map.column, f"must be true or false, got {format_value(cell)}"
                )
            self.flags["fit"] = cell.lower() in {"true", "1"}
        elif not cell:
            return
        elif column_map.key == "outcome":
            self._set_outcome(column_map.column, cell)
        elif column_map.key in {"id", "relative_to"}:
            self.text_fields[column_map.key] = cell
        elif column_map.scale == 1:
            self.overrides[column_map.key] = parse_value(cell)
        else:
            self.add_scaled_cell(column_map, cell)

    def _set_outcome(self, column: str, cell: str) -> None:
        if cell.lower() not in OUTCOMES:
            self._add_issue(column, f"must be ran or oom, got {format_value(cell)}")
        self.is_oom = cell.lower() == "oom"

    def _main_quantity(self, default: str) -> str:
        """Return the file's main quantity, or `default` if it states none."""
        quantity = self.context.tables.meta.get("quantity")
        return quantity if isinstance(quantity, str) else default

    def add_scaled_cell(self, column_map: _ColumnMap, cell: str) -> None:
        """Set a plan key to a multiple of a cell, as an int if it is integral."""
        value: Any = coerce_integer(parse_value(cell))
        if not is_number(value) or not isfinite(value * column_map.scale):
            self._add_issue(column_map.column, f"must be a number, got {format_value(cell)}")
            return
        scaled_value = value * column_map.scale
        is_integral = is_nearly_integer(scaled_value)
        self.overrides[column_map.key] = round(scaled_value) if is_integral else scaled_value

    def _add_issue(self, column: str, message: str) -> None:
        self.context.add_issue_at(self.location, column, message)
