"""Format a scaling result as a text or HTML table."""

from __future__ import annotations

from collections.abc import Callable
from html import escape
from math import inf
from textwrap import wrap
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.analyses.scaling.conclusion import common_device_noun
from rehearsal.simulator.output.reporting.columns import align_columns, format_rate
from rehearsal.simulator.prediction.sweeping.points import short_names
from rehearsal.topologies.units import format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling.curve import Scaling

REPORT_WIDTH = 80
# Headings of the columns that are dropped, in this order, if the table is too wide.
_COLUMN_DROP_ORDER: tuple[str, ...] = (
    "90 % interval",
    "host",
    "speedup",
    "bubble",
    "samples/s",
    "data",
)
_COLUMN_DROP_ORDER += ("batch", "comm", "memory", "tokens/s", "MFU", "efficiency")

_Row = dict[str, Any]
_Column = tuple[str, str, Callable[[Any], str]]
_EMPTY_CELL = "–"


def _format_percent(value: float) -> str:
    return f"{value:.1%}"


def _format_seconds(value: float) -> str:
    return format_quantity(value, "s")


# Heading, key in the row, formatter.
_COLUMNS: tuple[_Column, ...] = (
    ("step time", "step_time_s", _format_seconds),
    ("samples/s", "samples_per_s", format_rate),
    ("tokens/s", "tokens_per_s", format_rate),
    ("speedup", "speedup", "{:.2f}".format),
    ("efficiency", "efficiency", _format_percent),
    ("MFU", "mfu", _format_percent),
    ("comm", "exposed_communication_share", _format_percent),
    ("bubble", "bubble_share", _format_percent),
    ("host", "host_share", _format_percent),
    ("memory", "memory_peak_bytes", format_memory),
)


def build_cells(scaling: Scaling) -> tuple[list[str], list[tuple[list[str], str]]]:
    """Return the headings and, for each row, its cells and its failure reason."""
    rows = scaling.rows
    names = short_names(scaling.keys)
    columns: list[_Column] = [(names[key], key, str) for key in scaling.keys]
    columns += [
        (heading, name, str)
        for heading, name in (("data", "data"), ("batch", "batch_global"))
        if len({row[name] for row in rows} - {None}) > 1 and heading not in _swept_headings(names)
    ]
    columns.append((f"{common_device_noun(scaling.points)}s", "devices", "{:,}".format))
    columns += [
        column
        for column in _COLUMNS
        if column[1] != "tokens_per_s" or any(row[column[1]] for row in rows)
    ]
    headings = [*(heading for heading, _, _ in columns), "status", "90 % interval"]
    body = [([*_format_cells(row, columns), *_format_status(row)], row["reason"]) for row in rows]
    return headings, body


def _swept_headings(names: dict[str, str]) -> set[str]:
    """Return the optional columns that are already shown as swept keys."""
    return {"data"} & set(names.values()) | ({"batch"} if "batch.global" in names else set())


def _format_cells(row: _Row, columns: list[_Column]) -> list[str]:
    return [
        _EMPTY_CELL if row[name] is None else formatter(row[name]) for _, name, formatter in columns
    ]


def _format_status(row: _Row) -> tuple[str, str]:
    status = str(row["status"]).replace("_", " ")
    if row["interval_low_s"] is None:
        return status, _EMPTY_CELL
    low, high = _format_seconds(row["interval_low_s"]), _format_seconds(row["interval_high_s"])
    return status, f"{low} … {high}"


def format_scaling(scaling: Scaling) -> str:
    """Format the heading, notes, table, failure reasons and conclusion."""
    notes = (*scaling.notes, f"engine {scaling.engine}")
    heading = [*_wrap(scaling.title), *(line for note in notes for line in _wrap(note, 2))]
    conclusion = [line for paragraph in scaling.answer.split("\n") for line in _wrap(paragraph)]
    sections = [heading, _format_table(scaling), _format_footnotes(scaling), conclusion]
    return "\n\n".join("\n".join(section) for section in sections if section)


def _wrap(text: str, indent: int = 0) -> list[str]:
    prefix = " " * indent
    return wrap(
        text,
        REPORT_WIDTH,
        initial_indent=prefix,
        subsequent_indent=f"{prefix}  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _format_table(scaling: Scaling) -> list[str]:
    """Format the table, dropping columns until it fits the terminal."""
    headings, body = build_cells(scaling)
    if not body:
        return []
    rows = scaling.rows  # the property rebuilds all rows on each access
    order = sorted(range(len(body)), key=lambda i: _row_sort_key(rows[i]))
    reason_numbers = _number_reasons(scaling)
    table = [list(headings)]
    for index in order:
        row, reason = body[index]
        status_index = headings.index("status")
        footnotes = ", ".join(str(reason_numbers[part]) for part in _split_reasons(reason))
        status = f"{row[status_index]} [{footnotes}]" if footnotes else row[status_index]
        table.append([*row[:status_index], status, *row[status_index + 1 :]])
    droppable = iter(_COLUMN_DROP_ORDER)
    if all(row["status"] == "completed" for row in rows):
        _drop_column(table, "status")
    while max(map(len, align_columns(table, num_left=0))) > REPORT_WIDTH - 2:
        name = next(droppable, None)
        if name is None:
            break
        _drop_column(table, name)
    return [f"  {line}" for line in align_columns(table, num_left=0)]


def _drop_column(table: list[list[str]], heading: str) -> None:
    if heading in table[0]:
        index = table[0].index(heading)
        for row in table:
            del row[index]


def _row_sort_key(row: _Row) -> tuple[float, float]:
    """Sort by device count, then by throughput, with failed points last."""
    throughput = row["samples_per_s"]
    devices = row["devices"] if throughput else None
    return (devices or inf, -(throughput or 0))


def _number_reasons(scaling: Scaling) -> dict[str, int]:
    """Assign a footnote number to each distinct failure reason."""
    reasons = dict.fromkeys(part for row in scaling.rows for part in _split_reasons(row["reason"]))
    return {reason: number for number, reason in enumerate(reasons, 1)}


def _split_reasons(reason: str) -> list[str]:
    return reason.split(" | ") if reason else []


def _format_footnotes(scaling: Scaling) -> list[str]:
    return [
        line
        for reason, number in _number_reasons(scaling).items()
        for line in _wrap(f"[{number}] {reason}", 2)
    ]


def format_scaling_html(scaling: Scaling) -> str:
    """Format the heading, notes, table and conclusion as HTML."""
    headings, body = build_cells(scaling)
    head = "".join(f"<th>{escape(heading)}</th>" for heading in headings)
    lines = []
    for row, reason in body:
        tooltip = f' title="{escape(reason)}"' if reason else ""
        row_html = "".join(f"<td>{escape(cell)}</td>" for cell in row)
        lines.append(f"<tr{tooltip}>{row_html}</tr>")
        if reason:
            lines.append(f'<tr><td colspan="{len(row)}"><i>{escape(reason)}</i></td></tr>')
    notes = "".join(f"<br><small>{escape(note)}</small>" for note in scaling.notes)
    conclusion = escape(scaling.answer).replace("\n", "<br>")
    return (
        f"<p><b>{escape(scaling.title)}</b>{notes}</p>"
        f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table>"
        f"<p>{conclusion}</p>"
    )
