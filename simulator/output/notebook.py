"""Prepare HTML for a notebook, whose MathJax would take text between dollar signs for a formula."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TypeVar

_Result = TypeVar("_Result")


def exclude_from_mathjax(html: str) -> str:
    """Wrap HTML in an element that MathJax skips; `tex2jax_ignore` is its class in version 2."""
    return html and f'<div class="mathjax_ignore tex2jax_ignore">{html}</div>'


def notebook_html(render: Callable[[_Result], str]) -> Callable[[_Result], str]:
    """Decorate a `_repr_html_`, to keep its text from MathJax and add the shared styles.

    The styles affect nothing outside the fragment.
    """

    @wraps(render)
    def render_fragment(result: _Result) -> str:
        style = Path(__file__).with_name("notebook.css").read_text("utf-8")
        body = f'<div class="rehearsal">{render(result)}</div>'
        return f"<style>{style}</style>{exclude_from_mathjax(body)}"

    return render_fragment
