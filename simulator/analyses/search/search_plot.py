"""Plot the layouts of a search as bars of their step time and memory, or as curves."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    add_step_legend,
    draw_labelled_bars,
    draw_step_bars,
    wrap_bar_label,
)
from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.search.layout_columns import PEAK_MEMORY
from rehearsal.simulator.analyses.search.layout_formatting import name_layout
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import format_title, label_row, list_shown_layouts
from rehearsal.simulator.analyses.search.search_data import Curves, SearchData
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    fit_width,
    is_for_phone,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_LABEL_WIDTH = 44  # characters
_LINE_HEIGHT = 0.17  # inches


def draw_search(search: SearchData) -> Figure:
    """Plot each parallel layout's step time breakdown and peak memory, best on top."""
    points = list_shown_layouts(search)
    layouts = [*map(Layout.from_point, points)]
    labels = [
        f"{label_row(search, point)}: {name_layout(layout, layouts)}"
        for point, layout in zip(points, layouts, strict=True)
    ]
    title = format_title(search)
    if not search.is_complete:
        title += " (incomplete search)"
    return draw_curves(search.curves) or _draw_layouts(title, points, labels)


def draw_curves(curves: Curves | None) -> Figure | None:
    """Plot a search over a numeric key, next to its cost; None without such a key or a layout."""
    points = curves.grid.points.values() if curves else ()
    cost = list_quantities([])["cost"]
    if not (curves and any(point.is_feasible for point in points)):
        return None
    shows_cost = curves.show not in {"cost", "cost_budget"} and any(map(cost.get, points))
    return curves.build_view().draw([cost] if shows_cost else [])


def _draw_layouts(title: str, points: Sequence[SweepPoint], labels: Sequence[str]) -> Figure:
    labels = [wrap_bar_label(label, _LABEL_WIDTH, indent="  ") for label in labels]
    # All rows are as tall as the longest label needs.
    lines_per_row = 2 + max((label.count("\n") for label in labels), default=0)
    height = 1.8 + _LINE_HEIGHT * lines_per_row * len(points)
    figure = Figure(figsize=(fit_width(11.0), height), layout="constrained")
    set_figure_title(figure, title)
    rows = [point.measures for point in points if point.measures]
    if not rows:
        figure.text(0.012, 0.4, "No layout fits.", color=ALERT_COLOUR)
        return figure
    if is_for_phone():
        left = figure.subplots()
    else:  # the two panels share their rows, which are labelled on the left
        left, right = figure.subplots(1, 2, sharey=True, width_ratios=(3, 1))
        _draw_memory(right, points)
    draw_step_bars(left, points, labels)
    add_step_legend(figure, rows, num_columns=4)
    return figure


def _draw_memory(axes: Axes, points: Sequence[SweepPoint]) -> None:
    values = [*map(PEAK_MEMORY.get, points)]
    texts = map(PEAK_MEMORY.format_cell, points)
    draw_labelled_bars(axes, range(len(points)), values, texts, height=0.7, color=MUTED_COLOUR)
    axes.margins(x=0.4)
    axes.set_title(str(PEAK_MEMORY.heading))
