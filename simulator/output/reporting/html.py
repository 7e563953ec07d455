"""Tables for notebooks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape


def html_page(title: str, rows: Sequence[Sequence[str]], said: Iterable[str]) -> str:
    """Title, table and sentences as HTML.

    Args:
        title: what stands above.
        rows: cells of the heading, then of each row; a first one that begins with
            blanks is moved in.
        said: sentences that follow, a line each.

    >>> html_page("a", [["<b>"], ["1"]], ["c"])
    '<p><b>a</b></p><table><tr><th>&lt;b&gt;</th></tr><tr><td>1</td></tr></table><p>c</p>'
    """
    heading, *body = rows or [[]]
    head = "".join(f"<th>{escape(cell)}</th>" for cell in heading)
    lines = "".join(f"<tr>{''.join(map(_cell, row))}</tr>" for row in body)
    table = f"<table><tr>{head}</tr>{lines}</table>" if rows else ""
    text = "<br>".join(map(escape, said))
    return f"<p><b>{escape(title)}</b></p>{table}<p>{text}</p>"


def _cell(text: str) -> str:
    blanks = len(text) - len(text.lstrip())
    return f"<td>{'&nbsp;' * blanks}{escape(text.lstrip())}</td>"
