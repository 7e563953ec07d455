"""Assembles the HTML report."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path

from rehearsal.simulator.output.page import sections
from rehearsal.simulator.output.page.grid import Grid
from rehearsal.simulator.output.page.moves import spoken
from rehearsal.simulator.output.page.parts import section
from rehearsal.simulator.output.page.variants import variants_of
from rehearsal.simulator.prediction.results.prediction import Prediction

_FOLDER = Path(__file__).parent
# Nothing is loaded, whatever text a plan brings.
_POLICY = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'"


def page_of(result: Prediction) -> str:
    """A prediction as one page of HTML, complete in itself.

    Predicts the plan again with keys changed, one by one and in combinations.
    """
    found, varied, caveat = variants_of(result)
    title = escape(result.plan.title or result.job.model.name)
    style, script = ((_FOLDER / f"page.{kind}").read_text("utf-8") for kind in ("css", "js"))
    body = (
        sections.answer(result),
        sections.run(result),
        sections.breakdown(result),
        sections.sensitivity(found, caveat),
        _what_if(varied),
        sections.timeline(result),
        sections.memory(result),
        sections.basis(result),
    )
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{title}</title>\n<style>\n{style}</style>\n"
        f"<main>\n{chr(10).join(filter(None, body))}\n</main>\n"
        f"<script>\n{script}</script>\n</html>\n"
    )


def _what_if(varied: Grid) -> str:
    """Sliders, and a table that follows them."""
    if not varied.sliders:
        return ""
    rows = "".join(
        f'<tr><th scope="row">{escape(name)}</th><td></td><td></td></tr>' for name in varied.names
    )
    inputs = "".join(
        f'<label><span>{escape(spoken(slider.key))}</span><input type="range" min="0" '
        f'max="{len(slider.values) - 1}" value="{start}"><output></output></label>'
        for slider, start in zip(varied.sliders, varied.start, strict=True)
    )
    content = {
        "values": [
            [f"{v:,}" if isinstance(v, int) else v for v in slider.values]
            for slider in varied.sliders
        ],
        "cells": varied.cells,
    }
    data = json.dumps(content, ensure_ascii=False).replace("<", "\\u003c")
    return section(
        "What if",
        "<noscript><p>The sliders need JavaScript.</p></noscript>",
        f'<form id="what-if" hidden>{inputs}<table><thead><tr><td></td>'
        '<th scope="col">plan</th><th scope="col">with changes</th></tr></thead>'
        f'<tbody>{rows}</tbody></table><p role="status"></p>'
        '<button type="reset">Reset</button></form>',
        f'<script type="application/json" id="grid">{data}</script>',
    )
