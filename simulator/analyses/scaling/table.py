"""A scaling curve as a table: text for terminals, HTML for notebooks."""

from __future__ import annotations

from collections.abc import Callable
from html import escape
from math import inf
from textwrap import wrap
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.analyses.scaling.answer import noun_of
from rehearsal.simulator.output.reporting.columns import aligned, rate
from rehearsal.simulator.prediction.sweeping.points import short_names
from rehearsal.topologies.units import format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling.curve import Scaling

WIDTH = 80
# Columns that go first where a table is too wide, by heading.
_SPARED: tuple[str, ...] = ("90 % interval", "host", "speedup", "bubble", "samples/s", "data")
_SPARED += ("batch", "comm", "memory", "tokens/s", "MFU", "efficiency")

_Row = dict[str, Any]
_Column = tuple[str, str, Callable[[Any], str]]
_NOTHING = "–"


def _percent(value: float) -> str:
    return f"{value:.1%}"


def _seconds(value: float) -> str:
    return format_quantity(value, "s")


# Heading, name in the row, how it is written.
_COLUMNS: tuple[_Column, ...] = (
    ("step time", "step_time_s", _seconds),
    ("samples/s", "samples_per_s", rate),
    ("tokens/s", "tokens_per_s", rate),
    ("speedup", "speedup", "{:.2f}".format),
    ("efficiency", "efficiency", _percent),
    ("MFU", "mfu", _percent),
    ("comm", "exposed_communication_share", _percent),
    ("bubble", "bubble_share", _percent),
    ("host", "host_share", _percent),
    ("memory", "memory_peak_bytes", format_memory),
)


def cells(scaling: Scaling) -> tuple[list[str], list[tuple[list[str], str]]]:
    """Headings and, by row, the cells and what is said behind them."""
    rows = scaling.rows
    names = short_names(scaling.keys)
    columns: list[_Column] = [(names[key], key, str) for key in scaling.keys]
    columns += [
        (heading, name, str)
        for heading, name in (("data", "data"), ("batch", "batch_global"))
        if len({row[name] for row in rows} - {None}) > 1 and heading not in _last(names)
    ]
    columns.append((f"{noun_of(scaling.points)}s", "devices", "{:,}".format))
    columns += [
        column
        for column in _COLUMNS
        if column[1] != "tokens_per_s" or any(row[column[1]] for row in rows)
    ]
    headings = [*(heading for heading, _, _ in columns), "status", "90 % interval"]
    body = [([*_written(row, columns), *_status(row)], row["reason"]) for row in rows]
    return headings, body


def _last(names: dict[str, str]) -> set[str]:
    """Columns that already stand there as a key that varies."""
    return {"data"} & set(names.values()) | ({"batch"} if "batch.global" in names else set())


def _written(row: _Row, columns: list[_Column]) -> list[str]:
    return [_NOTHING if row[name] is None else write(row[name]) for _, name, write in columns]


def _status(row: _Row) -> tuple[str, str]:
    status = str(row["status"]).replace("_", " ")
    if row["interval_low_s"] is None:
        return status, _NOTHING
    low, high = _seconds(row["interval_low_s"]), _seconds(row["interval_high_s"])
    return status, f"{low} … {high}"


def text_report(scaling: Scaling) -> str:
    """Heading, notes, table, reasons and answer."""
    notes = (*scaling.notes, f"engine {scaling.engine}")
    heading = [*_wrapped(scaling.title), *(x for n in notes for x in _wrapped(n, 2))]
    said = [line for each in scaling.answer.split("\n") for line in _wrapped(each)]
    parts = [heading, _text_table(scaling), _reasons(scaling), said]
    return "\n\n".join("\n".join(part) for part in parts if part)


def _wrapped(text: str, indent: int = 0) -> list[str]:
    first = " " * indent
    return wrap(
        text,
        WIDTH,
        initial_indent=first,
        subsequent_indent=f"{first}  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _text_table(scaling: Scaling) -> list[str]:
    """Aligned columns, as many as a terminal has room for."""
    headings, body = cells(scaling)
    if not body:
        return []
    rows = scaling.rows  # made of all points each time
    order = sorted(range(len(body)), key=lambda i: _rank(rows[i]))
    reasons = _numbered(scaling)
    table = [list(headings)]
    for index in order:
        row, reason = body[index]
        at = headings.index("status")
        numbers = ", ".join(str(reasons[each]) for each in _parts(reason))
        status = f"{row[at]} [{numbers}]" if numbers else row[at]
        table.append([*row[:at], status, *row[at + 1 :]])
    spared = iter(_SPARED)
    if all(row["status"] == "completed" for row in rows):
        _drop(table, "status")
    while max(map(len, aligned(table, num_left=0))) > WIDTH - 2:
        name = next(spared, None)
        if name is None:
            break
        _drop(table, name)
    return [f"  {line}" for line in aligned(table, num_left=0)]


def _drop(table: list[list[str]], heading: str) -> None:
    """Take a column out, if there is one."""
    if heading in table[0]:
        at = table[0].index(heading)
        for row in table:
            del row[at]


def _rank(row: _Row) -> tuple[float, float]:
    """Fewest devices first, then the fastest; what has no prediction is the last."""
    rate = row["samples_per_s"]
    devices = row["devices"] if rate else None
    return (devices or inf, -(rate or 0))


def _numbered(scaling: Scaling) -> dict[str, int]:
    """Reasons why points have no prediction, each once, with its number."""
    reasons = dict.fromkeys(part for row in scaling.rows for part in _parts(row["reason"]))
    return {reason: number for number, reason in enumerate(reasons, 1)}


def _parts(reason: str) -> list[str]:
    return reason.split(" | ") if reason else []


def _reasons(scaling: Scaling) -> list[str]:
    return [
        line
        for reason, number in _numbered(scaling).items()
        for line in _wrapped(f"[{number}] {reason}", 2)
    ]


def html_table(scaling: Scaling) -> str:
    """Heading, notes, table and answer as HTML."""
    headings, body = cells(scaling)
    head = "".join(f"<th>{escape(heading)}</th>" for heading in headings)
    lines = []
    for row, reason in body:
        tip = f' title="{escape(reason)}"' if reason else ""
        data = "".join(f"<td>{escape(cell)}</td>" for cell in row)
        lines.append(f"<tr{tip}>{data}</tr>")
        if reason:
            lines.append(f'<tr><td colspan="{len(row)}"><i>{escape(reason)}</i></td></tr>')
    notes = "".join(f"<br><small>{escape(note)}</small>" for note in scaling.notes)
    said = escape(scaling.answer).replace("\n", "<br>")
    return (
        f"<p><b>{escape(scaling.title)}</b>{notes}</p>"
        f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table>"
        f"<p>{said}</p>"
    )
