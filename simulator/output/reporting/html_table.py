"""HTML tables for notebooks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape


def format_html_table(title: str, rows: Sequence[Sequence[str]], captions: Iterable[str]) -> str:
    """Format a title, a table and lines of text as HTML.

    The first row is the header. Leading spaces in a cell are kept as indentation.

    >>> format_html_table("a", [["<b>"], ["1"]], ["c"])
    '<p><b>a</b></p><table><tr><th>&lt;b&gt;</th></tr><tr><td>1</td></tr></table><p>c</p>'
    """
    heading, *body = rows or [[]]
    head = "".join(f"<th>{escape(cell)}</th>" for cell in heading)
    lines = "".join(f"<tr>{''.join(map(_format_cell, row))}</tr>" for row in body)
    table = f"<table><tr>{head}</tr>{lines}</table>" if rows else ""
    text = "<br>".join(map(escape, captions))
    return f"<p><b>{escape(title)}</b></p>{table}<p>{text}</p>"


def _format_cell(text: str) -> str:
    indent = len(text) - len(text.lstrip())
    return f"<td>{'&nbsp;' * indent}{escape(text.lstrip())}</td>"
