"""Plot a search over hardware."""

from __future__ import annotations

from matplotlib.figure import Figure

from rehearsal.simulator.analyses.search.conclusion import name_settings
from rehearsal.simulator.analyses.search.hardware_data import HardwareSearchData, list_shown_results
from rehearsal.simulator.analyses.search.hardware_report import format_hardware_title
from rehearsal.simulator.analyses.search.search_plot import draw_curves, draw_rows
from rehearsal.simulator.prediction.sweeping.points import get_run


def draw_hardware_search(search: HardwareSearchData) -> Figure:
    """Plot each configuration's duration and cost or, without a run, its step and memory."""
    results = list_shown_results(search)
    points = [result.point for result in results if result.point]
    labels = [name_settings(result.settings) for result in results if result.point]
    title = format_hardware_title(search)
    if not search.is_complete:
        title += " (incomplete search)"
    limits = search.limits if any(map(get_run, points)) else None
    return draw_curves(search.curves) or draw_rows(title, points, labels, limits)
