"""A bar chart of each key's contribution to the change in step time, duration and cost."""

from __future__ import annotations

from collections.abc import Callable

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.comparing.comparison_data import ComparisonData
from rehearsal.simulator.analyses.comparing.comparison_report import (
    format_comparison_title,
    format_signed,
    label_difference,
    rank_differences,
)
from rehearsal.simulator.analyses.plot_elements import draw_labelled_bars, wrap_bar_label
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    LINE_COLOURS,
    MUTED_COLOUR,
    fit_width,
    is_for_phone,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.units import format_dollars, format_duration

_LABEL_WIDTH = 60  # characters
_BAR_HEIGHT = 0.4  # inches
_MARGIN = 0.8  # inches of height that stacked panels need only once
_LABEL_LINE_HEIGHT = 0.18  # inches


def draw_comparison(comparison: ComparisonData) -> Figure:
    """Plot each key's change in step time and, with `[run]`, in the run; the largest on top."""
    costs = comparison.costs
    differences = rank_differences(comparison)[::-1]  # `barh` draws the last bar on top
    names = [wrap_bar_label(label_difference(each), _LABEL_WIDTH) for each in differences]
    steps = [diff.contribution.step_time_s for diff in differences]
    panels: list[tuple[str, float, list[float], Callable[[float], str]]] = [
        ("step time", comparison.before.step_time_s, steps, format_seconds)
    ]
    if costs:
        runs = [diff.run for diff in differences if diff.run]
        panels.append(("duration", costs[0].time_s, [run.time_s for run in runs], format_duration))
        if costs[0].money and costs[1].money is not None:
            panels.append(("cost", costs[0].money, [run.money for run in runs], format_dollars))
    max_label_lines = max((name.count("\n") + 1 for name in names), default=1)
    height = 1.4 + max(_BAR_HEIGHT, _LABEL_LINE_HEIGHT * max_label_lines) * len(names)
    num_rows, num_columns = (len(panels), 1) if is_for_phone() else (1, len(panels))
    size = fit_width(4.5 + 2.6 * num_columns), height + (num_rows - 1) * (height - _MARGIN)
    figure = Figure(figsize=size, layout="constrained")
    all_axes = figure.subplots(num_rows, num_columns, sharey=True, squeeze=False).flat
    for axes, (label, start, changes, format_value) in zip(all_axes, panels, strict=True):
        _draw_changes(axes, names, changes, format_value)
        end = start + sum(changes)
        axes.set_title(f"{label}\n{format_value(start)} to {format_value(end)}", loc="center")
    set_figure_title(figure, format_comparison_title(comparison))
    return figure


def _draw_changes(
    axes: Axes, names: list[str], changes: list[float], format_value: Callable[[float], str]
) -> None:
    colours = [ALERT_COLOUR if change > 0 else LINE_COLOURS[0] for change in changes]
    texts = (format_signed(change, format_value) for change in changes)
    draw_labelled_bars(axes, range(len(names)), changes, texts, color=colours)
    axes.set_yticks(range(len(names)), names)
    axes.spines["left"].set_visible(False)
    # Otherwise the margins stop at zero and cut off the labels of short bars.
    axes.use_sticky_edges = False
    axes.margins(x=0.8 if is_for_phone() else 0.6)
    axes.axvline(0, color=MUTED_COLOUR, linewidth=1)
