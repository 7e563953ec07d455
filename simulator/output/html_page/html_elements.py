"""HTML building blocks: escaped text, and tables with a bar in each row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape

from rehearsal.units import Ratio

_LEFT = 'style="text-align:left"'  # JupyterLab aligns right, and drops untrusted style sheets


@dataclass(frozen=True, slots=True)
class BarRow:
    """A table row with a horizontal bar.

    Fields:
        start, end: Extent of the bar, as fractions of its column.
        is_hollow: Whether only the outline of the bar is drawn.
        detail: Small text below the name.
    """

    name: str
    cells: tuple[str, ...]
    start: Ratio
    end: Ratio
    is_hollow: bool = False
    detail: str = ""


def render_section(title: str, *content: str) -> str:
    """Render a section with a heading, or nothing if it has no content."""
    if not any(content):
        return ""
    return f"<section><h2>{escape(title)}</h2>{''.join(content)}</section>"


def render_paragraph(text: str, css_class: str = "") -> str:
    """Render a paragraph of plain text, or nothing if the text is empty."""
    class_attribute = f' class="{css_class}"' if css_class else ""
    return f"<p{class_attribute}>{escape(text)}</p>" if text else ""


def render_bar_table(
    headings: Sequence[str], rows: Iterable[BarRow], axis: Ratio | None = None
) -> str:
    """Render a table whose last column is a purely decorative bar.

    Args:
        axis: Where a vertical line crosses all bars, as a fraction of their column.
    """
    header_cells_html = "".join(f'<th scope="col">{escape(text)}</th>' for text in headings)
    rows_html = "".join(_render_bar_row(row) for row in rows)
    thead_html = f'<thead><tr>{header_cells_html}<td aria-hidden="true"></td></tr></thead>'
    attributes = 'class="bars"'
    if axis is not None:
        attributes = f'class="bars both-ways" style="--axis:{axis:.2%}"'
    return f"<table {attributes}>{thead_html}<tbody>{rows_html}</tbody></table>"


def _render_bar_row(row: BarRow) -> str:
    cells = "".join(f"<td>{escape(cell)}</td>" for cell in row.cells)
    class_attribute = ' class="hollow"' if row.is_hollow else ""
    start = f"{row.start:.2%}"
    width = f"{max(row.end - row.start, 0):.2%}"
    bar_html = f'<i{class_attribute} style="margin-left:{start};width:{width}"></i>'
    return (
        f'<tr><th scope="row">{escape(row.name)}{_render_small(row.detail)}</th>{cells}'
        f'<td class="bar" aria-hidden="true">{bar_html}</td></tr>'
    )


def render_fact_table(rows: Iterable[tuple[str, ...]], css_class: str) -> str:
    """Render `(name, value)` or `(name, value, detail)` rows as a table without headings."""
    rows_html = (
        f'<tr><th scope="row" {_LEFT}>{escape(name)}</th>'
        f"<td {_LEFT}>{escape(text)}{_render_small(*detail)}</td></tr>"
        for name, text, *detail in rows
    )
    return f'<table class="{css_class}"><tbody>{"".join(rows_html)}</tbody></table>'


def _render_small(*lines: str) -> str:
    return "".join(f"<br><small>{escape(line)}</small>" for line in lines if line)


def render_collapsible(summary: str, text: str) -> str:
    """Render preformatted text in a collapsed `<details>` element."""
    return (
        f"<details><summary>{escape(summary)}</summary>"
        f'<pre tabindex="0">{escape(text)}</pre></details>'
    )
