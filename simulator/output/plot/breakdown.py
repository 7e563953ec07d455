"""Plot the step time and memory breakdowns as two stacked bars."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from textwrap import fill

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine

from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    TEXT_COLOUR,
    contrasting_text_colour,
    extract_unit,
    format_plot_title,
    render_figure,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import (
    MEMORY_LABELS,
    MIN_VISIBLE_FRACTION,
    cluster_noun,
    list_components,
)
from rehearsal.simulator.output.reporting.summary import (
    format_layout,
    format_memory_fit,
    format_step_time_interval,
)
from rehearsal.simulator.output.reporting.table_formatting import format_mfu, format_seconds
from rehearsal.simulator.output.reporting.update_only import name_step
from rehearsal.simulator.prediction.intervals.step_uncertainty import get_uncertainty
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import convert_to_unit, format_memory, format_quantity

_MEMORY_COLOURS = {
    "weights": "#3b6ea5",
    "gradients": "#7ba6d1",
    "optimizer": "#4f9d86",
    "activations": "#e0b43c",
    "working": "#c98fb0",
    "workspace": "#9a6fb0",
    "buffers": "#e08a3c",
    "allocator": "#dfe3ea",
    "overhead": "#c3c9d4",
    "generator": "#8fbf6a",
    "host": "#a5673f",
}
_TITLE_WIDTH = 110  # characters
_MIN_LABELLED_FRACTION = 0.07  # of the axis; narrower segments get no label


def plot_breakdown(result: Prediction, path: str | os.PathLike[str] | None = None) -> Figure:
    """Plot the step time and memory breakdown, and save it to `path` if given.

    Raises:
        UnknownFormat: `path` does not end in `.svg` or `.png`.
    """
    return render_figure(lambda: _draw_breakdown(result), path)


@dataclass(frozen=True, slots=True)
class _StackedBar:
    """The named, coloured amounts that make up one stacked bar.

    Fields:
        segments: `(name, colour, amount)`, with amounts in SI base units.
        total: The amount that counts as 100 %.
    """

    segments: list[tuple[str, str, float]]
    total: float
    unit: str
    format_value: Callable[[float], str]


def _draw_breakdown(result: Prediction) -> Figure:
    layout_engine = ConstrainedLayoutEngine(h_pad=0.09, w_pad=0.14, hspace=0.09)
    figure = Figure(figsize=(9.0, 5.2), layout=layout_engine)
    time_axes, memory_axes = figure.subplots(2, 1)
    set_figure_title(figure, f"{format_plot_title(result)}\n{format_layout(result)}", x=0.018)
    _draw_step_bar(time_axes, result)
    _draw_memory_bar(memory_axes, result)
    return figure


def _draw_step_bar(axes: Axes, result: Prediction) -> None:
    bar_segments = [
        (*COMPONENT_STYLES[component], seconds)
        for component, seconds in list_components(result.breakdown).items()
        if seconds / result.step_time_s >= MIN_VISIBLE_FRACTION
    ]
    unit = extract_unit(format_quantity(result.step_time_s, "s"))
    low, high = get_uncertainty(result).interval.times(result.step_time_s)
    time_text = format_step_time_interval(result)
    axes.set_title(f"{name_step(result.plan)} time {time_text}  ·  MFU {format_mfu(result.mfu)}")
    bar = _StackedBar(bar_segments, result.step_time_s, unit, format_seconds)
    _draw_bar(axes, bar, end=high)
    step_time = convert_to_unit(result.step_time_s, unit)
    error_range = (
        [step_time - convert_to_unit(low, unit)],
        [convert_to_unit(high, unit) - step_time],
    )
    axes.errorbar(
        [step_time], [0.62], xerr=error_range, color=TEXT_COLOUR, capsize=3, marker="o",
        markersize=3.5, linewidth=1,
    )  # fmt: skip
    axes.set_ylim(-0.5, 0.85)
    noun = cluster_noun(result.plan.cluster)
    axes.set_xlabel(f"time per step, mean over {noun}s [{unit}]")


def _draw_memory_bar(axes: Axes, result: Prediction) -> None:
    capacity = result.memory_device.memory
    bar_segments = [
        (MEMORY_LABELS[category], _MEMORY_COLOURS[category], size)
        for category, size in result.memory.parts().items()
        if size / capacity >= MIN_VISIBLE_FRACTION
    ]
    unit = extract_unit(format_memory(capacity))
    fits = result.memory_peak_bytes <= capacity
    colour = TEXT_COLOUR if fits else ALERT_COLOUR
    title = format_memory_fit(result)
    if result.job.plan.parallelism.pipeline > 1:
        title += f", on pipeline rank {result.memory_rank}"
    axes.set_title(fill(title, _TITLE_WIDTH), color=colour)
    axis_max_bytes = max(capacity, result.memory_peak_bytes)
    _draw_bar(
        axes, _StackedBar(bar_segments, capacity, unit, format_memory), end=1.04 * axis_max_bytes
    )
    capacity_x = convert_to_unit(capacity, unit)
    axes.axvline(capacity_x, color=colour, linestyle=(0, (4, 2)), linewidth=1.2)
    if not fits:
        peak = convert_to_unit(result.memory_peak_bytes, unit)
        axes.axvspan(capacity_x, peak, color=ALERT_COLOUR, alpha=0.08, linewidth=0)
    is_in_right_half = capacity_x > 0.5 * convert_to_unit(axis_max_bytes, unit)
    axes.annotate(
        "capacity", (capacity_x, 0.47), xytext=(-4 if is_in_right_half else 4, 0),
        textcoords="offset points", ha="right" if is_in_right_half else "left", va="bottom",
        color=colour, fontsize=8,
    )  # fmt: skip
    axes.set_ylim(-0.5, 0.7)
    axes.set_xlabel(f"peak memory [{unit}]; percentages are of the capacity")


def _draw_bar(axes: Axes, bar: _StackedBar, *, end: float) -> None:
    """Draw a stacked horizontal bar, labelling the parts that are wide enough."""
    left = 0.0
    for name, colour, amount in bar.segments:
        width = convert_to_unit(amount, bar.unit)
        axes.barh(
            [0.0], [width], left=[left], height=0.8, color=colour, edgecolor="white",
            linewidth=0.8, label=f"{name}  {bar.format_value(amount)}",
        )  # fmt: skip
        if amount / end >= _MIN_LABELLED_FRACTION:
            axes.text(
                left + width / 2, 0, f"{amount / bar.total:.1%}", ha="center", va="center",
                color=contrasting_text_colour(colour), fontsize=9,
            )  # fmt: skip
        left += width
    axes.set_xlim(0, convert_to_unit(end, bar.unit) * 1.01)
    axes.set_yticks([])
    axes.spines["left"].set_visible(False)
    axes.legend(
        loc="upper left", bbox_to_anchor=(-0.012, -0.34), ncols=3, columnspacing=1.8,
        handlelength=0.9, handleheight=0.9,
    )  # fmt: skip
