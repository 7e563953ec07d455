"""Format numbers, and lay out tables as aligned text or as HTML."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape

from rehearsal.topologies.units import PerSecond, Seconds, format_quantity


def align_columns(rows: Sequence[Sequence[str]], *, num_left: int) -> list[str]:
    """Return one line per row, with two spaces between columns.

    The first `num_left` columns are left-aligned, and the rest are right-aligned.

    >>> align_columns([("name", "rows"), ("a", "12")], num_left=1)
    ['name  rows', 'a       12']
    """
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [
        "  ".join(
            cell.ljust(width) if index < num_left else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]


def format_seconds(time: Seconds) -> str:
    """Format a time with a suitable unit."""
    return format_quantity(time, "s")


def format_rate(value: PerSecond) -> str:
    """Format a throughput without its unit.

    >>> format_rate(28.907), format_rate(59203.4)
    ('28.91', '59,203')
    """
    return f"{value:,.0f}" if value >= 1000 else f"{value:.4g}"


def format_html_table(title: str, rows: Sequence[Sequence[str]], captions: Iterable[str]) -> str:
    """Format a title, a table and lines of text as HTML.

    The first row is the header. Leading spaces in a cell are kept as indentation.

    >>> format_html_table("a", [["<b>"], ["1"]], ["c"])
    '<p><b>a</b></p><table><tr><th>&lt;b&gt;</th></tr><tr><td>1</td></tr></table><p>c</p>'
    """
    heading, *body = rows or [[]]
    header_html = "".join(f"<th>{escape(cell)}</th>" for cell in heading)
    rows_html = "".join(f"<tr>{''.join(map(_format_cell, row))}</tr>" for row in body)
    table_html = f"<table><tr>{header_html}</tr>{rows_html}</table>" if rows else ""
    text = "<br>".join(map(escape, captions))
    return f"<p><b>{escape(title)}</b></p>{table_html}<p>{text}</p>"


def _format_cell(text: str) -> str:
    indent = len(text) - len(text.lstrip())
    return f"<td>{'&nbsp;' * indent}{escape(text.lstrip())}</td>"
