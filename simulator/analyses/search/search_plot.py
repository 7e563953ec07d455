"""Plot the step time breakdown and peak memory of each layout of a search."""

from __future__ import annotations

from textwrap import fill

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    add_step_legend,
    draw_step_bars,
)
from rehearsal.simulator.analyses.search.layout_columns import list_layout_columns
from rehearsal.simulator.analyses.search.layout_formatting import (
    describe_generators,
    format_parallel_sizes,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import format_title
from rehearsal.simulator.analyses.search.restriction_report import format_gains
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.analyses.search.search_summary import (
    format_incomplete_warning,
)
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    TEXT_COLOUR,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.text_layout import wrap_paragraphs
from rehearsal.simulator.output.table import DASH, Table
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.topologies.units import convert_to_unit

_LABEL_WIDTH, _SUBTITLE_WIDTH = 44, 105  # characters
_SIZE_HEADINGS, _GENERATOR_HEADINGS = {"TP", "PP", "CP", "DP", "EP"}, {"gen", "gTP"}
_LINE_HEIGHT = 0.16  # inches


def draw_search(search: SearchData) -> Figure:
    """Plot each parallel layout's step time breakdown and peak memory, best on top."""
    points = [point for point in search.points if point.measures]
    settings = Table.build(list_layout_columns(points), points).hide_constants()
    labels = [_label_layout(search, point, settings, row) for row, point in enumerate(points)]
    subtitle = wrap_paragraphs([*settings.notes, *format_gains(search)], _SUBTITLE_WIDTH)
    lines_per_row = 2 + max((label.count("\n") for label in labels), default=0)
    height = 1.6 + _LINE_HEIGHT * (lines_per_row * len(points) + len(subtitle))
    figure = Figure(figsize=(11.0, height), layout="constrained")
    set_figure_title(figure, "\n".join([*format_incomplete_warning(search), format_title(search)]))
    if not points:
        figure.text(0.012, 0.4, "No layout fits.", color=ALERT_COLOUR)
        return figure
    time_axes, memory_axes = figure.subplots(1, 2, sharey=True, width_ratios=(5, 1))
    rows = [point.measures for point in points if point.measures]
    _draw_memory_bars(memory_axes, rows)
    draw_step_bars(time_axes, points, labels)
    time_axes.set_title("\n".join(subtitle), fontsize=9)
    add_step_legend(figure, rows, num_columns=5)
    return figure


def _label_layout(search: SearchData, point: SweepPoint, settings: Table, row: int) -> str:
    """Label a layout by its row of the settings that vary, breaking lines between settings."""
    layout, lines = Layout.from_point(point), ["yours:" if point is search.own else ""]
    if layout.generator_gpus is not None:
        lines = [f"{lines[0]} {describe_generators(layout)};", "trainer"]
    phrases = (_describe_setting(column.heading, column.cells[row]) for column in settings.columns)
    for phrase in [*filter(None, phrases)] or [format_parallel_sizes(layout)]:
        if len(f"{lines[-1]} {phrase}") > _LABEL_WIDTH:
            lines.append("")
        lines[-1] += f" {phrase},"
    return "\n".join(fill(line.strip(), _LABEL_WIDTH + 1) for line in lines if line).rstrip(",")


def _describe_setting(heading: str, cell: str) -> str:
    """Return a phrase such as `TP 4`; empty for an unused setting, or one of the generators."""
    is_unused = cell == DASH or (cell == "1" and heading in _SIZE_HEADINGS)
    if is_unused or heading in _GENERATOR_HEADINGS:
        return ""
    if heading == "schedule":
        return cell
    return heading if cell == "yes" else f"{heading} {cell}"


def _draw_memory_bars(axes: Axes, rows: list[PointMetrics]) -> None:
    capacity = convert_to_unit(max(metrics.memory_capacity_bytes for metrics in rows), "GiB")
    for bar_index, metrics in enumerate(rows):
        peak = convert_to_unit(metrics.memory_peak_bytes, "GiB")
        colour = MUTED_COLOUR if metrics.fits else ALERT_COLOUR
        axes.barh(bar_index, min(peak, capacity), height=0.66, color=colour, alpha=0.45)
        axes.text(0, bar_index, f" {peak:,.1f}", va="center", color=TEXT_COLOUR, fontsize=8.5)
    axes.axvline(capacity, color=ALERT_COLOUR, linewidth=0.8)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.set_xlim(0, 1.03 * capacity)
    axes.set_xlabel("peak memory [GiB]")
