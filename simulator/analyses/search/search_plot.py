"""Plot the rows of a search as bars: step time and memory, or duration and cost."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from textwrap import fill

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    add_step_legend,
    draw_labelled_bars,
    draw_step_bars,
)
from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_BUDGET,
    DURATION,
    DURATION_BUDGET,
    PointColumn,
)
from rehearsal.simulator.analyses.scaling.quantities import list_quantities
from rehearsal.simulator.analyses.search.layout_columns import PEAK_MEMORY
from rehearsal.simulator.analyses.search.layout_formatting import name_layout
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import format_title, label_row, list_shown_layouts
from rehearsal.simulator.analyses.search.search_data import Curves, SearchData
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    LINE_COLOURS,
    MUTED_COLOUR,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_LABEL_WIDTH = 44  # characters
_LINE_HEIGHT = 0.17  # inches
_BUDGET_ALPHA = 0.3
_MAX_LIMIT_RATIO = 3  # to the longest bar; a more distant limit would squeeze the bars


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
    return draw_curves(search.curves) or draw_rows(title, points, labels)


def draw_curves(curves: Curves | None) -> Figure | None:
    """Plot a search over a numeric key, next to its cost; None without such a key or a layout."""
    points = curves.grid.points.values() if curves else ()
    cost = list_quantities([])["cost"]
    if not (curves and any(point.is_feasible for point in points)):
        return None
    shows_cost = curves.show not in {"cost", "cost_budget"} and any(map(cost.get, points))
    return curves.build_view().draw([cost] if shows_cost else [])


def draw_rows(
    title: str,
    points: Sequence[SweepPoint],
    labels: Sequence[str],
    run_limits: Mapping[str, float] | None = None,
) -> Figure:
    """Plot step time and memory or, given the limits of a run, its duration and cost."""
    labels = [
        fill(label, _LABEL_WIDTH, subsequent_indent="  ", break_on_hyphens=False)
        for label in labels
    ]
    # All rows are as tall as the longest label needs.
    lines_per_row = 2 + max((label.count("\n") for label in labels), default=0)
    height = 1.8 + _LINE_HEIGHT * lines_per_row * len(points)
    figure = Figure(figsize=(11.0, height), layout="constrained")
    set_figure_title(figure, title)

    # The two panels share their rows, which are labelled on the left.
    rows = [point.measures for point in points if point.measures]
    if not rows:
        figure.text(0.012, 0.4, "No layout fits.", color=ALERT_COLOUR)
    elif run_limits is None:
        left, right = figure.subplots(1, 2, sharey=True, width_ratios=(3, 1))
        _draw_bars(right, PEAK_MEMORY, points, MUTED_COLOUR)
        draw_step_bars(left, points, labels)
        add_step_legend(figure, rows, num_columns=4)
    else:
        left, right = figure.subplots(1, 2, sharey=True)
        panels = (
            (left, DURATION, DURATION_BUDGET, ("days", "days_budget")),
            (right, COST, COST_BUDGET, ("money", "cost_budget")),
        )
        for axes, column, budget, names in panels:
            limit = min(run_limits.get(name, inf) for name in names)
            _draw_totals(axes, column, budget, points, limit)
        left.set_yticks(range(len(labels)), labels)
        left.invert_yaxis()
    return figure


def _draw_bars(axes: Axes, column: PointColumn, points: Sequence[SweepPoint], colour: str) -> None:
    values = [column.get(point) for point in points]
    texts = map(column.format_cell, points)
    draw_labelled_bars(axes, range(len(points)), values, texts, height=0.7, color=colour)
    axes.margins(x=0.4)
    axes.set_title(str(column.heading))


def _draw_totals(
    axes: Axes, column: PointColumn, budget: PointColumn, points: Sequence[SweepPoint], limit: float
) -> None:
    """Draw a bar for each run's duration or cost, which a pale part extends to its budget."""
    rows = range(len(points))
    colour = LINE_COLOURS[0]
    axes.barh(rows, [column.get(point) or 0.0 for point in points], height=0.7, color=colour)
    budgets = [budget.get(point) or 0.0 for point in points]
    texts = [
        column.format_cell(point) + (f"\nbudget: {budget.format(value)}" if value else "")
        for point, value in zip(points, budgets, strict=True)
    ]
    draw_labelled_bars(axes, rows, budgets, texts, height=0.7, color=colour, alpha=_BUDGET_ALPHA)
    if limit < _MAX_LIMIT_RATIO * max(budgets):
        axes.axvline(limit, color=ALERT_COLOUR, linestyle="--", linewidth=1)
        axes.set_xticks([limit], [f"limit: {column.format(limit)}"], color=ALERT_COLOUR)
    axes.margins(x=0.4)
    axes.set_title(str(column.heading))
