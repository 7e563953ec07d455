"""Plot a search over hardware."""

from __future__ import annotations

from matplotlib.figure import Figure

from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.scaling.range_plot import RangeRow, draw_ranges
from rehearsal.simulator.analyses.scaling.thresholds.conditions import list_limits
from rehearsal.simulator.analyses.search.conclusion import name_settings
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareResult,
    HardwareSearchData,
    list_shown_results,
)
from rehearsal.simulator.analyses.search.hardware_report import format_hardware_title
from rehearsal.simulator.analyses.search.search_plot import draw_curves
from rehearsal.simulator.prediction.sweeping.points import get_run


def draw_hardware_search(search: HardwareSearchData) -> Figure:
    """Plot each configuration's duration and cost or, without a run, its step and memory."""
    if figure := draw_curves(search.curves):
        return figure
    best = next(iter(search.ranked), None)
    rows = [
        RangeRow(name_settings(result.settings), result.point, _name_flaw(result), result is best)
        for result in list_shown_results(search)
    ]
    points = [row.point for row in rows if row.point and row.point.measures]
    has_tokens = all(point.measures and point.measures.tokens_per_s for point in points)
    quantities = list_quantities([], has_tokens=has_tokens)
    names = ("duration", "cost") if any(map(get_run, points)) else ("step_time", "memory")
    title = format_hardware_title(search)
    if not search.is_complete:
        title += " (incomplete search)"
    limits = list_limits(search.limits, quantities)
    return draw_ranges(title, rows, [quantities[name] for name in names], limits)


def _name_flaw(result: HardwareResult) -> str:
    if result.point or result.excluded:
        return result.excluded
    return "no layout" if result.search else "invalid"
