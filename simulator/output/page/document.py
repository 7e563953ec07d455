"""Assemble the HTML report."""

from __future__ import annotations

import json
from html import escape
from pathlib import Path

from rehearsal.simulator.output.page import sections
from rehearsal.simulator.output.page.html_elements import render_section
from rehearsal.simulator.output.page.sensitivity import key_label
from rehearsal.simulator.output.page.sliders import SliderGrid
from rehearsal.simulator.output.page.variants import predict_variants
from rehearsal.simulator.prediction.results.prediction import Prediction

_ASSETS_DIR = Path(__file__).parent
# The page loads no external resource, whatever text a plan contains.
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'"
)


def render_page(result: Prediction) -> str:
    """Render a prediction as a self-contained HTML page.

    This also predicts variants of the plan, with keys changed singly and in combination.
    """
    sensitivities, slider_grid, caveat = predict_variants(result)
    title = escape(result.plan.title or result.job.model.name)
    style, script = (
        (_ASSETS_DIR / f"page.{extension}").read_text("utf-8") for extension in ("css", "js")
    )
    body = (
        sections.render_headline(result),
        sections.render_run(result),
        sections.render_breakdown(result),
        sections.render_sensitivity(sensitivities, caveat),
        _render_what_if(slider_grid),
        sections.render_timeline(result),
        sections.render_memory(result),
        sections.render_provenance(result),
    )
    return (
        '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_CONTENT_SECURITY_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<meta name="color-scheme" content="light dark">\n'
        f"<title>{title}</title>\n<style>\n{style}</style>\n"
        f"<main>\n{chr(10).join(filter(None, body))}\n</main>\n"
        f"<script>\n{script}</script>\n</html>\n"
    )


def _render_what_if(slider_grid: SliderGrid) -> str:
    """Render the sliders and the table that they control."""
    if not slider_grid.sliders:
        return ""
    rows = "".join(
        f'<tr><th scope="row">{escape(name)}</th><td></td><td></td></tr>'
        for name in slider_grid.metric_names
    )
    inputs = "".join(
        f'<label><span>{escape(key_label(slider.key))}</span><input type="range" min="0" '
        f'max="{len(slider.values) - 1}" value="{start}"><output></output></label>'
        for slider, start in zip(slider_grid.sliders, slider_grid.initial_positions, strict=True)
    )
    content = {
        "values": [
            [f"{value:,}" if isinstance(value, int) else value for value in slider.values]
            for slider in slider_grid.sliders
        ],
        "cells": slider_grid.cells,
    }
    # Escape `<` so that the JSON cannot close its `<script>` element.
    data = json.dumps(content, ensure_ascii=False).replace("<", "\\u003c")
    return render_section(
        "What if",
        "<noscript><p>The sliders need JavaScript.</p></noscript>",
        f'<form id="what-if" hidden>{inputs}<table><thead><tr><td></td>'
        '<th scope="col">plan</th><th scope="col">with changes</th></tr></thead>'
        f'<tbody>{rows}</tbody></table><p role="status"></p>'
        '<button type="reset">Reset</button></form>',
        f'<script type="application/json" id="grid">{data}</script>',
    )
