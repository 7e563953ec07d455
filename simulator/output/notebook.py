"""Prepare HTML for a notebook, whose MathJax would take text between dollar signs for a formula."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import TypeVar

_Result = TypeVar("_Result")

NO_MATH_CLASSES = ("mathjax_ignore", "tex2jax_ignore")
"""The CSS classes of elements that MathJax skips, since version 3 and before it."""


def notebook_html(render: Callable[[_Result], str]) -> Callable[[_Result], str]:
    """Decorate a `_repr_html_`, to keep its text from MathJax and add the shared styles.

    The styles affect nothing outside the fragment. GitHub and untrusted notebooks remove them, so
    the markup itself must separate all text.
    """

    @wraps(render)
    def render_fragment(result: _Result) -> str:
        style = Path(__file__).with_name("notebook.css").read_text("utf-8")
        classes = " ".join(("rehearsal", *NO_MATH_CLASSES))
        # Where the classes are removed too, a formula still cannot span elements.
        html = render(result).replace("$", "<span>$</span>")
        return f'<style>{style}</style><div class="{classes}">{html}</div>'

    return render_fragment
