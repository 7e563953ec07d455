"""Pieces of the page: text that stays text, and tables with a bar in every row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape

from rehearsal.topologies.units import Ratio


@dataclass(frozen=True, slots=True)
class Bar:
    """A row of a table, and how far its bar reaches.

    Fields:
        name: of the row.
        cells: the columns after it.
        begin, end: of the bar, as shares of its column [1].
        is_hollow: whether only its edge is drawn.
        detail: what stands under the name.
    """

    name: str
    cells: tuple[str, ...]
    begin: Ratio
    end: Ratio
    is_hollow: bool = False
    detail: str = ""


def section(title: str, *content: str) -> str:
    """A part of the page under its heading; empty if it has no content."""
    if not any(content):
        return ""
    return f"<section><h2>{escape(title)}</h2>{''.join(content)}</section>"


def paragraph(text: str, kind: str = "") -> str:
    """A paragraph of plain text; empty without any."""
    name = f' class="{kind}"' if kind else ""
    return f"<p{name}>{escape(text)}</p>" if text else ""


def bars(headings: Sequence[str], rows: Iterable[Bar], kind: str = "") -> str:
    """A table whose last column is drawn; it says nothing that the others do not."""
    head = "".join(f'<th scope="col">{escape(each)}</th>' for each in headings)
    body = "".join(_bar(row) for row in rows)
    heading = f'<thead><tr>{head}<td aria-hidden="true"></td></tr></thead>'
    return f'<table class="bars {kind}">{heading}<tbody>{body}</tbody></table>'


def _bar(row: Bar) -> str:
    cells = "".join(f"<td>{escape(cell)}</td>" for cell in row.cells)
    kind = ' class="hollow"' if row.is_hollow else ""
    begin, width = f"{row.begin:.2%}", f"{max(row.end - row.begin, 0):.2%}"
    drawn = f'<i{kind} style="margin-left:{begin};width:{width}"></i>'
    return (
        f'<tr><th scope="row">{escape(row.name)}{_small(row.detail)}</th>{cells}'
        f'<td class="bar" aria-hidden="true">{drawn}</td></tr>'
    )


def facts(rows: Iterable[tuple[str, ...]], kind: str) -> str:
    """Names, each with a figure or a text, and what is to be said of that."""
    items = (
        f"<div><dt>{escape(name)}</dt><dd>{escape(text)}{_small(*why)}</dd></div>"
        for name, text, *why in rows
    )
    return f'<dl class="{kind}">{"".join(items)}</dl>'


def _small(text: str = "") -> str:
    return f"<small>{escape(text)}</small>" if text else ""


def folded(summary: str, text: str) -> str:
    """Text as it is, shown when it is asked for."""
    return (
        f"<details><summary>{escape(summary)}</summary>"
        f'<pre tabindex="0">{escape(text)}</pre></details>'
    )
