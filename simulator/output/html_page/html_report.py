"""Assemble the HTML report."""

from __future__ import annotations

import json
from collections.abc import Container
from dataclasses import replace
from html import escape
from typing import NamedTuple

from rehearsal.simulator.output.html_page import report_sections
from rehearsal.simulator.output.html_page.document import render_document
from rehearsal.simulator.output.html_page.html_elements import render_paragraph, render_section
from rehearsal.simulator.output.html_page.sensitivity import (
    Sensitivity,
    key_label,
    list_single_changes,
    rank_sensitivities,
)
from rehearsal.simulator.output.html_page.timeline_sections import render_timelines
from rehearsal.simulator.output.html_page.what_if_sliders import (
    SliderGrid,
    build_slider_grid,
    choose_sliders,
    list_slider_variants,
)
from rehearsal.simulator.output.reporting.report_findings import list_findings
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.proposals import get_baseline, list_fixed_choices
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.methods import extract_metrics
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import UNCERTAINTY, reading_at_once
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.process.progress import Progress

_MAX_SENSITIVITY_KEYS = 8
_MAX_GRID_CELLS = 64
_MIN_GRID_CELLS = 8
_TWO_SLIDERS = 16  # cells, which routes and workers never take away
_MAX_TOTAL_SPANS = 250_000  # timeline spans of all predictions of a grid
# These take about as long to simulate as so many spans.
_SPANS_PER_ROUTED_NODE = 100
_SPANS_PER_WORKER_PERIOD = 6
_ESTIMATE_CAVEAT = (
    'Times with "about" are estimates, which time each collective alone on the network. For the'
    " unchanged plan, that estimate agrees with the simulation."
)
_LEFT_OUT_NOTE = (
    "These sliders are left out, because the plan is too slow to simulate for every combination:"
    " {}. To try a value, use --set, or rehearsal.explore in a notebook."
)


class PlanVariants(NamedTuple):
    """Predictions of changed plans, for the report's sensitivity chart and what-if sliders."""

    sensitivities: list[Sensitivity]
    grid: SliderGrid
    caveat: str


def predict_variants(result: Prediction) -> PlanVariants:
    """Predict the plan with settings changed singly and in combination, for the HTML report."""
    plan = get_resolved_plan(result)
    max_variants, max_cells = _count_affordable(result)
    sliders = choose_sliders(plan, max_cells)
    kept_keys = {slider.key for slider in sliders}
    all_keys = (slider.key for slider in choose_sliders(plan, _MAX_GRID_CELLS))
    left_out = tuple(key for key in all_keys if key not in kept_keys)
    single_changes = list_single_changes(plan, max_variants)
    cells = list_slider_variants(plan, sliders)
    budgeted = {variant.key for variant in cells} if plan.has_run_budget else set()
    points = _predict_points(result, [*single_changes, *cells], budgeted)
    has_estimates = any(point.measures and point.measures.is_estimate for point in points)
    return PlanVariants(
        rank_sensitivities(
            result, zip(single_changes, points, strict=False), _MAX_SENSITIVITY_KEYS
        ),
        build_slider_grid(plan, sliders, points[len(single_changes) :], left_out),
        _ESTIMATE_CAVEAT if has_estimates else "",
    )


def _count_affordable(result: Prediction) -> tuple[int, int]:
    """Return how many single changes, and how many combinations of sliders, a page predicts."""
    num_spans = max(len(result.timeline.spans), 1)
    max_variants = min(max(_MAX_TOTAL_SPANS // num_spans, _MIN_GRID_CELLS), _MAX_GRID_CELLS)
    cost = num_spans
    cluster = result.plan.cluster
    if cluster.has_graph:
        cost += _SPANS_PER_ROUTED_NODE * cluster.nodes
    if result.run:
        cost += _SPANS_PER_WORKER_PERIOD * result.run.num_periods
    return max_variants, min(max_variants, max(_MAX_TOTAL_SPANS // cost, _TWO_SLIDERS))


def _predict_points(
    result: Prediction, variants: list[Variant], budgeted: Container[object]
) -> list[SweepPoint]:
    """Predict the variants as a sweep: in parallel, with a cache, and equal ones only once.

    Args:
        budgeted: The keys of the variants whose budget is shown, which needs their uncertainty.
    """
    plan = result.plan
    unchanged = SweepPoint(
        settings={},
        devices=None,
        plan=plan,
        status=result.status,
        measures=replace(extract_metrics(result), uncertainty=get_uncertainty(result)),
    )
    pending = list({variant.key: variant for variant in variants if variant.changes}.values())
    resolved = get_resolved_plan(result)
    choices = list_fixed_choices(resolved)
    profile = resolved.explicit_profile
    method = get_baseline(result)
    requests = []
    for variant in pending:
        overrides = variant.overrides(plan)
        if "batch.micro" in overrides:  # stating it would end an automatic ZeRO stage
            overrides |= {k: v for k, v in choices.items() if k not in overrides}
        parts = [UNCERTAINTY] if variant.key in budgeted else []
        requests.append(PointRequest(plan, overrides, overrides, method, None, (), parts, profile))
    points = {}
    progress = Progress("simulating variants", len(pending))
    with progress, SweepExecutor() as worker_pool, reading_at_once():
        for index, point in PointEvaluator(plan, worker_pool).evaluate(requests):
            points[pending[index].key] = point
            progress.update(len(points), pending[index].label)
    return [points[variant.key] if variant.changes else unchanged for variant in variants]


def render_page(result: Prediction) -> str:
    """Render a prediction as a self-contained HTML page.

    This also predicts variants of the plan, with keys changed singly and in combination.
    """
    sensitivities, slider_grid, caveat = predict_variants(result)
    findings = list_findings(result)
    body = (
        report_sections.render_headline(result, findings),
        report_sections.render_run_cost(result),
        report_sections.render_phases(result),
        report_sections.render_breakdown(result),
        report_sections.render_unknowns(result),
        report_sections.render_sensitivity(sensitivities, caveat),
        _render_what_if(slider_grid),
        render_timelines(result),
        report_sections.render_memory(result),
        report_sections.render_further_findings(findings),
        report_sections.render_provenance(result),
    )
    title = result.plan.title or result.job.model.name
    return render_document(title, body, scripts=["page.js"])


def _render_what_if(slider_grid: SliderGrid) -> str:
    """Render the what-if sliders and the table of metrics that they update."""
    if not slider_grid.sliders:
        return ""
    rows_html = "".join(
        f'<tr><th scope="row">{escape(name)}</th><td></td><td></td></tr>'
        for name in slider_grid.metric_names
    )
    sliders_html = "".join(
        f'<label><span>{escape(key_label(slider.key))}</span><input type="range" min="0" '
        f'max="{len(slider.values) - 1}" value="{start}"><output></output></label>'
        for slider, start in zip(slider_grid.sliders, slider_grid.initial_positions, strict=True)
    )
    grid_data = {
        "values": [
            [f"{value:,}" if isinstance(value, int) else value for value in slider.values]
            for slider in slider_grid.sliders
        ],
        "cells": slider_grid.cells,
    }
    # Escape `<` so that the JSON cannot close its `<script>` element.
    grid_json = json.dumps(grid_data, ensure_ascii=False).replace("<", "\\u003c")
    left_out = ", ".join(map(key_label, slider_grid.left_out))
    return render_section(
        "What if",
        "<noscript><p>The sliders need JavaScript.</p></noscript>",
        f'<form id="what-if" hidden>{sliders_html}<table><thead><tr><td></td>'
        '<th scope="col">plan</th><th scope="col">with changes</th></tr></thead>'
        f'<tbody>{rows_html}</tbody></table><p role="status"></p>'
        '<button type="reset">Reset</button></form>',
        render_paragraph(left_out and _LEFT_OUT_NOTE.format(left_out)),
        f'<script type="application/json" id="grid">{grid_json}</script>',
    )
