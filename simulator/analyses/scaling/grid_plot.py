"""Plot sweeps over several categorical keys as heatmaps, with the step time of every point."""

from __future__ import annotations

from collections.abc import Sequence

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import LogNorm, to_hex
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from rehearsal.simulator.analyses.scaling.grid_tables import build_grid_table, describe_cells
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_summary import rank_points
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.plot.style import ALERT_COLOUR, contrasting_text_colour
from rehearsal.simulator.output.reporting.text_layout import wrap_paragraphs

_CHAR_WIDTH, _LINE_HEIGHT, _MARGIN = 0.075, 0.165, 0.15  # inches
_MAX_TABLE_WIDTH = 140  # characters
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
    caption = describe_cells(view, has_energy=False)
    content = build_grid_table(view, _MAX_TABLE_WIDTH, has_energy=False)
    rows, widths = content.grid, [column.width + _GAP for column in content.columns]
    heights = [2 + max(cell.count("\n") for cell in row) for row in rows]
    table = axes.table(rows, colWidths=widths, cellLoc="center", bbox=axes.viewLim)
    table.auto_set_font_size(value=False)
    for (row, _), cell in table.get_celld().items():
        cell.set_edgecolor("white")
        cell.set_height(heights[row])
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
    legend = [f"{caption}. Darker is slower, on a log scale.", *content.notes, *view.footnotes]
    notes = "\n".join(wrap_paragraphs([*legend, *view.list_headlines()], width))
    axes.set_title(scaling.title, fontsize=12, fontweight="bold")
    axes.annotate(notes, (0, 0), (0, -8), textcoords="offset points", va="top")
    axes.set_axis_off()
    return width, sum(heights) + notes.count("\n") + 4
