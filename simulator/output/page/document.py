"""Assemble the HTML report."""

from __future__ import annotations

import json
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import NamedTuple

from rehearsal.simulator.output.page import sections
from rehearsal.simulator.output.page.html_elements import render_section
from rehearsal.simulator.output.page.sensitivity import (
    Sensitivity,
    build_sensitivity_requests,
    key_label,
    rank_sensitivities,
)
from rehearsal.simulator.output.page.sliders import (
    SliderGrid,
    build_slider_grid,
    build_slider_requests,
    choose_sliders,
)
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.sweeping.evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.methods import (
    FastEstimate,
    PredictionMethod,
    extract_metrics,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, format_settings
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Ratio

_ASSETS_DIR = Path(__file__).parent
# The page loads no external resource, whatever text a plan contains.
_CONTENT_SECURITY_POLICY = (
    "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'"
)

_MAX_SENSITIVITY_KEYS = 8
_MAX_GRID_CELLS, _MIN_GRID_CELLS = 64, 8
_MAX_TOTAL_SPANS = 250_000  # timeline spans of all predictions of a grid
_ESTIMATE_TOLERANCE: Ratio = 0.05  # variants are estimated if the plan's estimate is this close
_ESTIMATE_CAVEAT = (
    "The chart and the sliders show estimates, which time each collective alone on the"
    " network. They assume that contention between collectives costs every variant the"
    " same share of its step as it costs this plan."
)


class PlanVariants(NamedTuple):
    """The data of the sensitivity chart and sliders, and a caveat if estimated."""

    sensitivities: list[Sensitivity]
    grid: SliderGrid
    caveat: str


def predict_variants(result: Prediction) -> PlanVariants:
    """Predict single changes to a plan, and combinations of them."""
    plan, method = get_resolved_plan(result), choose_variant_method(result)
    num_spans = max(len(result.timeline.spans), 1)
    max_variants = min(max(_MAX_TOTAL_SPANS // num_spans, _MIN_GRID_CELLS), _MAX_GRID_CELLS)
    sliders = choose_sliders(plan, max_variants)
    single_changes = build_sensitivity_requests(plan, method, max_variants)
    requests = [*single_changes, *build_slider_requests(plan, sliders, method)]
    points = _predict_points(result, requests)
    return PlanVariants(
        rank_sensitivities(result, points[: len(single_changes)], _MAX_SENSITIVITY_KEYS),
        build_slider_grid(plan, sliders, points[len(single_changes) :]),
        _ESTIMATE_CAVEAT if isinstance(method, FastEstimate) else "",
    )


def choose_variant_method(result: Prediction) -> PredictionMethod:
    """Return the fastest prediction method that reproduces `result`."""
    if not result.routed:
        return "analytical"  # both engines agree where no link is shared
    if estimate := FastEstimate().try_estimate(get_resolved_plan(result)):
        correction = result.step_time_s / estimate.step_time_s
        if abs(correction - 1) <= _ESTIMATE_TOLERANCE:
            return FastEstimate(correction)
    return result.engine


def _predict_points(result: Prediction, requests: list[PointRequest]) -> list[SweepPoint]:
    """Return the point for each request, predicting identical changes only once."""
    change_keys = [frozenset(request.changes.items()) for request in requests]
    pending = dict(zip(change_keys, requests, strict=True))
    points: dict[frozenset[tuple[str, object]], SweepPoint] = {}
    if unchanged := pending.pop(frozenset(), None):
        points[frozenset()] = SweepPoint(
            settings=unchanged.settings,
            devices=unchanged.devices,
            plan=result.plan,
            status=result.status,
            reason="",
            measures=extract_metrics(result),
        )
    pending_keys, num_cached = list(pending), len(points)
    with (
        Progress("simulating variants", len(pending_keys)) as progress,
        SweepExecutor() as worker_pool,
    ):
        for index, point in PointEvaluator(result.plan, worker_pool).evaluate([*pending.values()]):
            points[pending_keys[index]] = point
            progress.update(len(points) - num_cached, format_settings(point.settings))
    return [
        replace(points[change_key], settings=request.settings)
        for change_key, request in zip(change_keys, requests, strict=True)
    ]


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
