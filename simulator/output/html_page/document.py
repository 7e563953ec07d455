"""The frame of every self-contained page, and the figures in it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path

# The page loads no external resource, whatever text a plan contains.
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'"
)
_ID_STARTS = r' id="|href="#|url\(#'
_TAG = re.compile(r"<[^>]+>")


def render_document(
    title: str, body: Iterable[str], *, styles: Sequence[str] = (), scripts: Sequence[str] = ()
) -> str:
    """Render a page from the HTML of its parts.

    Args:
        styles, scripts: The names of files in this package, besides the styles of all pages.
    """
    style = "".join(map(_read_asset, ("page.css", *styles)))
    script = "".join(f"<script>\n{_read_asset(name)}</script>\n" for name in scripts)
    content = "\n".join(filter(None, body))
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_CONTENT_SECURITY_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{escape(title)}</title>\n<style>\n{style}</style>\n"
        f"<main>\n{content}\n</main>\n{script}</html>\n"
    )


def prefix_ids(svg: str, prefix: str) -> str:
    """Make the ids of a figure unique in a page; Matplotlib numbers every figure alike."""
    return _TAG.sub(lambda tag: re.sub(_ID_STARTS, rf"\g<0>{prefix}-", tag[0]), svg)


def _read_asset(name: str) -> str:
    return Path(__file__).with_name(name).read_text("utf-8")
