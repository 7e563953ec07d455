"""The answer of a comparison of several plans with the first."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.comparing.comparison import Comparison
from rehearsal.simulator.analyses.comparing.comparison_report import (
    build_change_table,
    build_ratio_row,
    describe_speedup,
    find_largest_effect,
)
from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.point_unknowns import UNKNOWN_COLUMNS
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_report import build_scaling_report
from rehearsal.simulator.analyses.scaling.sweep_view import STATUS
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH, wrap_cell
from rehearsal.simulator.output.table import Column, Table, build_row
from rehearsal.simulator.prediction.sweeping.point_ranges import complete_ranges
from rehearsal.simulator.prediction.sweeping.points import get_run

_MAX_EFFECT_WIDTH = 30  # characters


def build_study_report(
    scalings: Sequence[ScalingData],
    comparisons: Mapping[str, Comparison],
    *,
    explain: bool = False,
    is_complete: bool = False,
) -> Answer:
    """Return the best plan as `scale` judges it, and how each plan differs from the first.

    Args:
        scalings: A sweep of one point for each plan.
        explain: Add a table of each key's effect for each plan. It implies `is_complete`.
        is_complete: Also find the details that cost further predictions.
    """
    names = [scaling.name for scaling in scalings]
    judged = build_scaling_report(scalings, is_complete=is_complete or explain)
    findings = [finding for finding in judged.findings if finding.kind != "legend"]
    findings += _iter_changes(names[0], comparisons)
    tables = [_build_table(scalings, comparisons)]
    if explain:
        tables += (
            build_change_table(comparison, (names[0], name), explain=True)
            for name, comparison in comparisons.items()
        )
    return Answer(f"{join_names(names[1:], 'and')} against {names[0]}", tables, findings)


def _iter_changes(baseline: str, comparisons: Mapping[str, Comparison]) -> Iterator[Finding]:
    """Yield each plan's speed and cost relative to the baseline."""
    for row, (name, comparison) in enumerate(comparisons.items(), 1):
        points = comparison._points  # noqa: SLF001 - hidden from users
        words, figures = describe_speedup(points)
        text = f"against {baseline}, {name} gives {words}"
        before, after = map(columns.COST.get, points)
        if before and after:
            figures["cost_ratio"] = after / before
            text += f"; the cost changes by {after / before - 1:+z.0%}"
        yield Finding("change", text, rows=(0, row), figures=figures)


def _build_table(scalings: Sequence[ScalingData], comparisons: Mapping[str, Comparison]) -> Table:
    names = [scaling.name for scaling in scalings]
    points = [scaling.points[0] for scaling in scalings]
    figures = [replace(columns.STEP_TIME, heading="step"), columns.MEMORY]
    if any(map(get_run, points)):
        figures += [columns.DURATION, columns.COST, columns.BUDGET_MARGIN]
    figures = [replace(column, role="answer") for column in (*figures, STATUS)]
    label: Column[str] = Column(None, PLAN_KEY, columns.format_label, role="label", is_text=True)
    effect: Column[str] = Column(None, "largest effect", str, role="answer", is_text=True)
    effects = ["baseline", *map(_format_effect, comparisons.values())]
    table = Table.build([label], names) | Table.build(figures, points).hide_constants()
    return (table | Table.build([effect], effects)).fit(REPORT_WIDTH)


def _format_effect(comparison: Comparison) -> str:
    if (effect := find_largest_effect(comparison)) is None:
        return "none"
    subject = ", ".join(map(shortest_name, effect.largest.values))
    return wrap_cell(f"{subject}: {effect.format()}", _MAX_EFFECT_WIDTH)


def build_study_rows(
    scalings: Sequence[ScalingData], comparisons: Mapping[str, Comparison]
) -> list[dict[str, Any]]:
    """Return each plan's figures, its ratios to the first, and the keys that matter most."""
    points = [scaling.points[0] for scaling in scalings]
    complete_ranges(points)
    figures = [*columns.JOB_COLUMNS, columns.STEP_TIME, columns.SAMPLES_PER_S, columns.TOKENS_PER_S]
    figures += [columns.MEMORY, *columns.list_fit_columns(points)]
    if any(map(get_run, points)):
        figures += columns.RUN_COLUMNS
    effects = [None, *map(find_largest_effect, comparisons.values())]
    return [
        {
            PLAN_KEY: scaling.name,
            **build_row(figures, point),
            **build_ratio_row([points[0], point]),
            "largest_effect": ", ".join(effect.largest.values) if effect else None,
            **build_row(UNKNOWN_COLUMNS, point),
        }
        for scaling, point, effect in zip(scalings, points, effects, strict=True)
    ]
