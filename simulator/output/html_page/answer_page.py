"""The page of a sweep, a search or a comparison: from its decision down to its plans."""

# ruff: noqa: PLC0415 - a notebook's summary loads this package, and needs no Matplotlib

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from html import escape
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import Answer, select_findings
from rehearsal.simulator.output.findings.as_html import render_findings, render_folded
from rehearsal.simulator.output.html_page.document import prefix_ids, render_document
from rehearsal.simulator.output.html_page.html_elements import render_paragraph, render_section
from rehearsal.simulator.output.table import Table

if TYPE_CHECKING:
    from rehearsal.simulator.output.plot.style import Draw

_MAX_PHONE_TABLE_WIDTH = 46  # characters
_MAX_WRAPPED_COLUMNS = 4  # so few fit on a phone once their labels wrap
_DECISIVE_KINDS = frozenset({"verdict", "threshold", "best"})
_CODE = re.compile(r"(?<=<code>)[^<]+")
_HYPHENATED_WORD = re.compile(r"\S*-\S*")


class Recipe(NamedTuple):
    """How a reader gets a page again.

    Fields:
        code: A shell command or a Python program. Empty if an argument has no text.
        plans: The TOML of each plan, by its file name.
        other_files: The inputs that the page does not include.
    """

    code: str
    is_python: bool
    plans: Mapping[str, str]
    other_files: Sequence[str]


def render_answer_page(answer: Answer, draw: Draw, recipe: Recipe | None) -> str:
    """Render an answer as a self-contained page, with the figure that `draw` returns."""
    findings = answer.findings
    body = [
        f"<header><h1>{escape(answer.title)}</h1></header>",
        _render_decision(select_findings(findings, "answer")),
        _render_figures(draw, answer.title),
        *map(_render_table, answer.tables),
        render_section(
            "Findings",
            render_findings(select_findings(findings, "warning", "notice"), is_notebook=False),
            render_folded(select_findings(findings, "detail"), is_notebook=False),
        ),
    ]
    if recipe:
        body += [_render_code(recipe), _render_plans(recipe.plans)]
    return render_document(answer.title, map(_keep_options_whole, body), styles=["answer_page.css"])


def _keep_options_whole(html: str) -> str:
    """Mark the words of commands that a browser would break at a hyphen."""
    return _CODE.sub(lambda code: _HYPHENATED_WORD.sub(r"<span>\g<0></span>", code[0]), html)


def _render_decision(findings: Sequence[Finding]) -> str:
    """Render the lines above the table; those up to the decision itself stand out."""
    if not findings:
        return ""
    kinds = [finding.kind for finding in findings]
    last_kind = next((kind for kind in kinds[::-1] if kind in _DECISIVE_KINDS), None)
    last_kind = last_kind or next((kind for kind in kinds if kind != "caution"), kinds[0])
    end = kinds.index(last_kind) + kinds.count(last_kind)
    lead = render_findings(findings[:end], is_notebook=False)
    support = render_findings(findings[end:], is_notebook=False)
    return f'<section class="decision"><div class="lead">{lead}</div>{support}</section>'


def _render_figures(draw: Draw, description: str) -> str:
    """Render the figure twice, since text that is scaled down to a phone cannot be read."""
    from rehearsal.simulator.output.plot.style import Medium, draw_for, figure_to_svg

    parts = []
    for medium in (Medium.PAGE, Medium.PHONE):
        figure = draw_for(medium, draw)
        name = medium.name.lower()
        svg = prefix_ids(figure_to_svg(figure), name)
        parts.append(
            f'<figure class="for-{name}" style="--natural:{figure.get_figwidth():.2f}in"'
            f' role="group" aria-label="{escape(description)}" tabindex="0">{svg}</figure>'
        )
    return "".join(parts)


def _render_table(table: Table) -> str:
    """Render a table. On a phone, each row of a wide one becomes a card."""
    is_wide = table.width > _MAX_PHONE_TABLE_WIDTH and len(table.columns) > _MAX_WRAPPED_COLUMNS
    layout = " cards" if is_wide else ""
    return f'<div class="results{layout}" tabindex="0">{table.to_html(has_roles=True)}</div>'


def _render_code(recipe: Recipe) -> str:
    if not recipe.code:
        text = "This page was made in Python, with a function or a graph that no command can state."
        return render_section("Reproduce", render_paragraph(text))
    plans = "plans" if len(recipe.plans) > 1 else "plan"
    language = "in Python" if recipe.is_python else "in a shell"
    parts = [
        render_paragraph(f"Save the {plans} below, install Rehearsal, and run this {language}:"),
        f'<pre id="command"><code>{escape(recipe.code)}</code></pre>',
    ]
    if recipe.other_files:
        names = join_names(recipe.other_files, "and")
        parts.append(render_paragraph(f"It also reads {names}, which this page does not include."))
    return render_section("Reproduce", *parts)


def _render_plans(plans: Mapping[str, str]) -> str:
    # A browser drops the line break that follows `<pre>`, and so keeps one that starts a plan.
    articles = "".join(
        f"<article><h3>{escape(name)}</h3><pre>\n{escape(text)}</pre></article>"
        for name, text in plans.items()
    )
    heading = "Plans" if len(plans) > 1 else "Plan"
    return f'<section id="plans"><h2>{heading}</h2><div>{articles}</div></section>'
