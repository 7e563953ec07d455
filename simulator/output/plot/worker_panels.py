"""Stack the pictures of several `WorkerTimeline`s on a common time axis.

The figure is laid out by hand, in inches, because a layout engine would draw everything twice.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from textwrap import wrap
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from rehearsal.simulator.output.plot.style import (
    LINE_COLOURS,
    MUTED_COLOUR,
    extract_unit,
    render_figure,
    set_figure_title,
)
from rehearsal.simulator.output.plot.worker_panel import (
    TimeAxis,
    count_row_heights,
    draw_workers,
    list_legend_handles,
)
from rehearsal.simulator.output.reporting.worker_rows import WorkerRows, choose_rows
from rehearsal.simulator.prediction.workers.worker_timeline import WorkerTimeline
from rehearsal.units import Seconds, format_quantity

# In inches.
_WIDTH = 11.0
_LEFT_MARGIN = 0.25
_RIGHT_MARGIN = 0.85
_CHAR_WIDTH = 0.072
_TITLE_HEIGHT = 0.42
_HEADING_CHAR_WIDTH = 0.08
_HEADING_GAP = 0.12
_LINE_HEIGHT = 0.18
_ROW_HEIGHT = 0.32
_TICKS_HEIGHT = 0.14
_AXIS_LABEL_HEIGHT = 0.36
_LEGEND_HEIGHT = 0.34
_HISTOGRAM_HEIGHT = 1.1


class _Panel(NamedTuple):
    """Some rows of a timeline under a heading."""

    heading: str
    timeline: WorkerTimeline
    rows: WorkerRows


class _Stack:
    """A figure to which axes are added from the top down."""

    def __init__(self, panels: Sequence[_Panel]) -> None:
        """Leave room for the names of the rows of `panels`."""
        longest_name = max(len(name) for panel in panels for name in panel.rows.names.values())
        left_margin = _LEFT_MARGIN + _CHAR_WIDTH * longest_name
        self.figure = Figure(figsize=(_WIDTH, 1.0))
        self.width = _WIDTH - left_margin - _RIGHT_MARGIN
        self.kinds: set[str] = set()
        self._left_margin = left_margin
        self._depth = 0.0
        self._places: dict[Axes, tuple[float, float]] = {}  # the depth of its bottom; its height

    def add_axes(self, heading: str, height: float, label: str = "") -> Axes:
        """Add axes, whose x axis has numbers only if it has a `label`."""
        axes = self.figure.add_axes((0, 0, 1, 1))
        lines = wrap(heading, int((self.width + _RIGHT_MARGIN) / _HEADING_CHAR_WIDTH))
        axes.set_title("\n".join(lines), y=1.0, pad=4)
        self._depth += _HEADING_GAP + _LINE_HEIGHT * len(lines) + height
        self._places[axes] = self._depth, height
        axes.set_xlabel(label)
        axes.tick_params(axis="x", labelbottom=bool(label))
        self._depth += _TICKS_HEIGHT
        if label:
            self._depth += _AXIS_LABEL_HEIGHT
        return axes

    def add_panels(self, panels: Sequence[_Panel], duration: Seconds) -> None:
        """Add timelines that share one time axis."""
        unit = extract_unit(format_quantity(duration, "s"))
        for panel in panels:
            names, note = panel.rows
            label = f"time [{unit}]" if panel is panels[-1] else ""
            height = _ROW_HEIGHT * count_row_heights(names)
            heading = "; ".join(filter(None, [panel.heading, note]))
            axes = self.add_axes(heading, height, label)
            axis = TimeAxis(duration, unit, self.width)
            self.kinds |= draw_workers(axes, panel.timeline, names, axis)
            _mark_end(axes, panel.timeline, axis)

    def finish(self, title: str) -> Figure:
        """Give the figure its size, title and legend."""
        figure = self.figure
        figure.set_figheight(_TITLE_HEIGHT + self._depth + _LEGEND_HEIGHT)
        set_figure_title(figure, title, x=0.008)  # makes room for a long one
        height = figure.get_figheight()
        figure.texts[0].set_y(1 - 0.08 / height)
        for axes, (depth, own_height) in self._places.items():
            bottom = _LEGEND_HEIGHT + self._depth - depth
            left, width = self._left_margin / _WIDTH, self.width / _WIDTH
            axes.set_position((left, bottom / height, width, own_height / height))
        handles = list_legend_handles(self.kinds)
        figure.legend(
            handles=handles, loc="lower left", ncols=len(handles), handlelength=1.1,
            columnspacing=1.4, handletextpad=0.5,
        )  # fmt: skip
        return figure


def draw_worker_panels(timelines: Mapping[str, WorkerTimeline], title: str) -> Figure:
    """Draw timelines under their headings, for as long as a few periods of any of them take."""
    panels = [_Panel(heading, each, choose_rows(each)) for heading, each in timelines.items()]
    stack = _Stack(panels)
    stack.add_panels(panels, max(timeline.few_periods for timeline in timelines.values()))
    return stack.finish(title)


def plot_measured_workers(
    pairs: Sequence[tuple[str, WorkerTimeline, WorkerTimeline]],
    title: str,
    path: str | os.PathLike[str] | None = None,
) -> Figure:
    """Plot named pairs of a predicted and a measured timeline, and their staleness."""
    panel_pairs = [
        (_build_side(name, "predicted", predicted), _build_side(name, "measured", measured))
        for name, predicted, measured in pairs
    ]

    def draw() -> Figure:
        stack = _Stack([*chain(*panel_pairs)])
        for panels in panel_pairs:
            predicted, measured = (panel.timeline for panel in panels)
            duration = max(predicted.few_periods, measured.few_periods)
            stack.add_panels(panels, min(duration, _find_end(measured)))
            if any(predicted.staleness + measured.staleness):  # any that is not 0
                axes = stack.add_axes("", _HISTOGRAM_HEIGHT, "staleness [updates]")
                _draw_staleness(axes, predicted.staleness, measured.staleness)
        return stack.finish(title)

    return render_figure(draw, path)


def _build_side(name: str, side: str, timeline: WorkerTimeline) -> _Panel:
    heading = f"{name}, {side}" if name else side
    if counts := [f"{count:.2g} {op}" for op, count in timeline.messages_per_step.items()]:
        heading += f": {' and '.join(counts)} per step of a {timeline.noun}"
    return _Panel(heading, timeline, choose_rows(timeline))


def _find_end(timeline: WorkerTimeline) -> Seconds:
    return max(span.end for span in timeline.spans)


def _mark_end(axes: Axes, timeline: WorkerTimeline, axis: TimeAxis) -> None:
    """Say where a timeline ends long before its axis, so that its workers do not seem to stop."""
    end = _find_end(timeline)
    if axis.to_inches(axis.duration - end) > 1.5:
        middle = sum(axes.get_ylim()) / 2
        axes.text(axis.locate(end), middle, "  and so on", va="center", color=MUTED_COLOUR)


def _draw_staleness(axes: Axes, predicted: Counter[int], measured: Counter[int]) -> None:
    """Draw two histograms of staleness with their bars side by side."""
    sides = {"predicted": predicted, "measured": measured}
    for (side, counts), offset, colour in zip(
        sides.items(), (-0.2, 0.2), LINE_COLOURS, strict=False
    ):
        total = counts.total()
        if total:
            mean = sum(staleness * count for staleness, count in counts.items()) / total
            positions = [staleness + offset for staleness in counts]
            fractions = [count / total for count in counts.values()]
            axes.bar(positions, fractions, 0.4, color=colour, label=f"{side}, mean {mean:.1f}")
    axes.set_xlim(-0.6, 1.35 * (max(predicted + measured) + 1))  # leaves room for the legend
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.yaxis.set_major_formatter(PercentFormatter(1, decimals=0))
    axes.set_ylabel("updates")
    axes.legend(loc="upper right", handlelength=0.9)
