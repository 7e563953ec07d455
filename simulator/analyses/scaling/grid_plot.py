"""Plot sweeps over several categorical keys as heatmaps, with the step time of every point."""

from __future__ import annotations

from collections.abc import Sequence
from textwrap import fill

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import LogNorm, to_hex
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from rehearsal.simulator.analyses.scaling.exchange_columns import DASH
from rehearsal.simulator.analyses.scaling.grid_tables import build_time_table, list_differences
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_summary import rank_points
from rehearsal.simulator.analyses.scaling.sweep_axes import Grid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.plot.style import ALERT_COLOUR, contrasting_text_colour
from rehearsal.simulator.output.table import Table
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

_CHAR_WIDTH, _LINE_HEIGHT, _MARGIN = 0.075, 0.165, 0.15  # inches
_GAP = 3  # characters between columns
_MIN_COLOUR_RATIO = 3  # of the times at the ends of the colour scale, so that near ties look alike


def draw_grids(scalings: Sequence[ScalingData]) -> Figure:
    """Plot the grid of each sweep, one below the other."""
    figure = Figure(layout=ConstrainedLayoutEngine(w_pad=_MARGIN, h_pad=_MARGIN))
    panels = figure.subplots(len(scalings), squeeze=False).flat
    widths, heights = zip(*map(_draw_sweep, panels, scalings), strict=True)
    figure.set_size_inches(_CHAR_WIDTH * max(widths), _LINE_HEIGHT * sum(heights))
    return figure


def _draw_sweep(axes: Axes, scaling: ScalingData) -> tuple[int, int]:
    """Draw a sweep's title, heatmap and notes; return their size in characters and lines."""
    view, points = SweepView(scaling), scaling.points
    grid = view.grid
    assert grid is not None
    caption, times = build_time_table(grid, points, view.cite)
    rows = _add_differences(times, grid, points)
    widths = [max(map(len, column)) + _GAP for column in zip(*rows, strict=True)]
    table = axes.table(rows, colWidths=widths, cellLoc="center", bbox=axes.viewLim)
    table.auto_set_font_size(value=False)
    for (row, _), cell in table.get_celld().items():
        cell.set_edgecolor("white")
        cell.set_text_props(fontweight="normal" if row else "bold")
    step_times = [metrics.step_time_s for _, metrics in rank_points(points)] or [1.0]
    normalize = LogNorm(min(step_times), max(*step_times, _MIN_COLOUR_RATIO * min(step_times)))
    for row, row_points in enumerate(grid.rows.values(), 1):
        for column, point in enumerate(row_points, len(grid.down)):
            colour, text_colour = "whitesmoke", ALERT_COLOUR
            if point and point.measures and point.is_feasible:
                colour = to_hex(colormaps["Blues"](normalize(point.measures.step_time_s)))
                text_colour = contrasting_text_colour(colour)
            table[row, column].set_facecolor(colour)
            table[row, column].set_text_props(color=text_colour)
    width = max(sum(widths), 2 * len(scaling.title))
    paragraphs = [f"Cells: {caption}. Darker is slower, on a log scale.", *view.footnotes]
    notes = "\n".join(
        fill(paragraph, width, break_on_hyphens=False)
        for paragraph in paragraphs + view.list_conclusions()
    )
    axes.set_title(scaling.title, fontsize=12, fontweight="bold")
    axes.annotate(notes, (0, 0), (0, -8), textcoords="offset points", va="top")
    axes.set_axis_off()
    return width, 2 * len(rows) + notes.count("\n") + 4


def _add_differences(table: Table, grid: Grid, points: Sequence[SweepPoint]) -> list[list[str]]:
    """Return the table's cells, with the other figures of rows beside and of columns below them."""
    differences = list_differences(grid, points)
    below = differences.pop(grid.across, [])
    beside = [column for columns in differences.values() for column in columns]
    rows = (table | Table.build(beside, list(grid.rows.values()), DASH)).grid
    left, right = [""] * (len(grid.down) - 1), [""] * len(beside)
    return [[cell.strip() for cell in row] for row in rows] + [
        [*left, str(figure.heading), *map(figure.format_cell, grid.columns.values()), *right]
        for figure in below
    ]
