"""Draw one `WorkerTimeline`: a row for each worker and the servers, and arrows for messages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from math import ceil, floor, inf
from typing import NamedTuple

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch, PathPatch
from matplotlib.path import Path

from rehearsal.simulator.output.plot.style import (
    COMPONENT_STYLES,
    MUTED_COLOUR,
    TEXT_COLOUR,
    contrasting_text_colour,
)
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    Interval,
    WorkerMessage,
    WorkerSpan,
    WorkerTimeline,
)
from rehearsal.units import Seconds, convert_to_unit

_COLLECTIVE = "collective"
_BOX_COLOURS = {
    _COLLECTIVE: "#f7dcc0",
    "communication": COMPONENT_STYLES["exposed_communication_s"][1],
    "waiting": "#d5d9e1",
    "lost step": "#8fb8de",
    "step": COMPONENT_STYLES["compute_s"][1],
    "update": "#8f7ab8",
}
"""In the order in which they are painted."""
_ARROW_COLOURS = {"push": "#b3261e", "pull": "#1f7a5c", "send": TEXT_COLOUR}
_LEGEND = {
    "step": "step",
    "lost step": "lost step",
    "waiting": "waiting for others",
    "communication": "own exchange",
    _COLLECTIVE: "collective",
    "update": "server update",
    "push": "push",
    "pull": "pull",
    "send": "send",
}
_HALF_HEIGHT = 0.25  # of a bar, in rows
_BARRIER_REACH = 0.45  # beyond the middle of its outer rows
_SERVER_GAP = 0.35  # in rows; leaves room for arrowheads
_FONT_SIZE = 7
# In inches.
_DIGIT_WIDTH = 0.066
_MIN_DIVIDED_STEP = 0.035  # dividers would hide narrower steps
_MIN_UPDATE_WIDTH = 0.03
_MIN_ARROW_SLANT = 0.045
_ARROW_WIDTH = 0.011
_THIN_ARROW_WIDTH = 0.005
_MAX_WIDE_ARROWS = 200


class TimeAxis(NamedTuple):
    """The time that a panel shows, with the unit of its axis and its width in inches."""

    duration: Seconds
    unit: str
    width: float

    def locate(self, time: Seconds) -> float:
        """Return the x coordinate of a time."""
        return convert_to_unit(time, self.unit)

    def to_inches(self, duration: Seconds) -> float:
        """Return the width of a duration on paper."""
        return self.width * duration / self.duration

    def shows(self, time: Seconds) -> bool:
        """Return whether a time lies within the panel."""
        return time < self.duration


def count_row_heights(names: Mapping[int, str]) -> float:
    """Return the height of a panel, in rows."""
    return len(names) + 2 * _SERVER_GAP if SERVERS in names else len(names)


def draw_workers(
    axes: Axes, timeline: WorkerTimeline, names: Mapping[int, str], axis: TimeAxis
) -> set[str]:
    """Draw the rows that `names` has, and return the kinds of boxes and arrows that were drawn."""
    heights = {row: float(index) for index, row in enumerate(names)}
    if SERVERS in heights:
        heights[SERVERS] += _SERVER_GAP
    axes.set_xlim(0, axis.locate(axis.duration))
    axes.set_ylim(count_row_heights(names) - 0.5, -0.5)  # the first worker on top
    axes.set_yticks(list(heights.values()), list(names.values()))
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)

    boxes: dict[str, list[_Box]] = defaultdict(list)
    boxes[_COLLECTIVE] += _iter_collective_boxes(timeline, heights, axis)
    for row, height in heights.items():
        if row == SERVERS:
            boxes["update"] += _iter_update_boxes(timeline, height, axis)
            axes.axhline(height, color=_BOX_COLOURS["waiting"], linewidth=0.8, zorder=0)
            continue
        for span, number in _iter_numbered_spans(timeline, row, axis):
            boxes[span.kind].append(_Box.on_row(span.start, span.end, height))
            _label_step(axes, span, number, height, axis)
        _label_waiting(axes, timeline, row, height)
    for kind in _BOX_COLOURS:
        _draw_boxes(axes, kind, boxes[kind], axis)
    _label_staleness(axes, timeline, heights, axis)
    return {kind for kind in boxes if boxes[kind]} | _draw_arrows(axes, timeline, heights, axis)


def list_legend_handles(kinds: set[str]) -> list[Artist]:
    """Return the legend of the boxes and arrows that some panels have."""
    handles: list[Artist] = []
    for kind, label in _LEGEND.items():
        if kind in kinds and kind in _BOX_COLOURS:
            edge_colour = _BOX_COLOURS["communication"] if kind == _COLLECTIVE else "none"
            handles.append(Patch(facecolor=_BOX_COLOURS[kind], edgecolor=edge_colour, label=label))
        elif kind in kinds:
            colour = _ARROW_COLOURS[kind]
            handles.append(Line2D([], [], color=colour, marker=">", markersize=4, label=label))
    return handles


class _Box(NamedTuple):
    start: Seconds
    end: Seconds
    top: float
    bottom: float

    @classmethod
    def on_row(cls, start: Seconds, end: Seconds, height: float) -> _Box:
        return cls(start, end, height - _HALF_HEIGHT, height + _HALF_HEIGHT)


def _iter_numbered_spans(
    timeline: WorkerTimeline, worker: int, axis: TimeAxis
) -> Iterator[tuple[WorkerSpan, int]]:
    """Yield a worker's shown spans with the number of their step, one for each legible step."""
    progress = 0.0
    for span in timeline.iter_row(worker):
        if not axis.shows(span.start):
            return
        first = progress
        if span.kind == "step":
            progress = round(progress + span.steps, 6)  # parts of a step add up to a whole one
        step_time = (span.end - span.start) / (span.steps or inf)
        if span.kind != "step" or axis.to_inches(step_time) < _MIN_DIVIDED_STEP:
            yield span, floor(first) + 1
            continue
        done = first
        while done < progress:
            steps = min(floor(done) + 1, progress) - done
            start = span.start + (done - first) * step_time
            part = WorkerSpan(worker, "step", start, start + steps * step_time, steps)
            if axis.shows(part.start):
                yield part, floor(done) + 1
            done = round(done + steps, 6)


def _iter_update_boxes(timeline: WorkerTimeline, height: float, axis: TimeAxis) -> Iterator[_Box]:
    """Yield the servers' work, wide enough to be seen, and merged where it would overlap."""
    min_time = _MIN_UPDATE_WIDTH / axis.to_inches(1.0)
    box = None
    for span in timeline.rows[SERVERS]:
        if not axis.shows(span.start):
            break
        start = span.start
        if box and start <= box.end:
            start = box.start
        elif box:
            yield box
        box = _Box.on_row(start, max(span.end, start + min_time), height)
    if box:
        yield box


def _iter_collective_boxes(
    timeline: WorkerTimeline, heights: Mapping[int, float], axis: TimeAxis
) -> Iterator[_Box]:
    """Yield a barrier across the shown workers of each collective."""
    for collective in timeline.collectives:
        own = [height for worker, height in heights.items() if worker in collective.workers]
        if own and axis.shows(collective.start):
            duration = collective.end - collective.start
            for fractions in collective.busy:
                start, end = (collective.start + each * duration for each in fractions)
                yield _Box(start, end, own[0] - _BARRIER_REACH, own[-1] + _BARRIER_REACH)


def _draw_boxes(axes: Axes, kind: str, boxes: list[_Box], axis: TimeAxis) -> None:
    """Draw boxes as two paths, since a collection would write the style for every box."""
    by_edge = defaultdict(list)
    for start, end, top, bottom in boxes:
        edge_colour = "none"
        if kind == _COLLECTIVE:
            edge_colour = _BOX_COLOURS["communication"]  # keeps a short one visible
        elif kind.endswith("step") and axis.to_inches(end - start) >= _MIN_DIVIDED_STEP:
            edge_colour = "white"
        left, right = axis.locate(start), axis.locate(end)
        by_edge[edge_colour].append([(left, top), (left, bottom), (right, bottom), (right, top)])
    for edge_colour, corners in by_edge.items():
        path = Path.make_compound_path_from_polys(np.array(corners))
        patch = PathPatch(path, facecolor=_BOX_COLOURS[kind], edgecolor=edge_colour, linewidth=0.6)
        axes.add_artist(patch).set_in_layout(False)


def _draw_arrows(
    axes: Axes, timeline: WorkerTimeline, heights: Mapping[int, float], axis: TimeAxis
) -> set[str]:
    """Draw each message between two shown rows, and return their kinds."""
    arrows = defaultdict(list)
    for message in timeline.messages:
        is_between_rows = message.sender in heights and message.receiver in heights
        if is_between_rows and axis.shows(message.departure):
            tail, head = heights[message.sender], heights[message.receiver]
            edge = _HALF_HEIGHT if head > tail else -_HALF_HEIGHT
            start, end = _slant(message, axis)
            x = axis.locate(start)
            arrows[message.op].append(
                (x, tail + edge, axis.locate(end) - x, head - tail - 2 * edge)
            )
    is_crowded = sum(map(len, arrows.values())) > _MAX_WIDE_ARROWS
    for op, vectors in arrows.items():
        axes.quiver(
            *np.transpose(vectors), angles="xy", scale_units="xy", scale=1, units="inches",
            width=_THIN_ARROW_WIDTH if is_crowded else _ARROW_WIDTH, headwidth=5, headlength=6,
            headaxislength=5.5, color=_ARROW_COLOURS[op], zorder=2, in_layout=False,
        )  # fmt: skip
    return set(arrows)


def _slant(message: WorkerMessage, axis: TimeAxis) -> Interval:
    """Return the times of an arrow. A quick push and its pull form a V instead of one line."""
    min_time = _MIN_ARROW_SLANT / axis.to_inches(1.0)
    if message.receiver == SERVERS:
        return Interval(min(message.departure, message.end - min_time), message.end)
    return Interval(message.departure, max(message.end, message.departure + min_time))


def _label_step(axes: Axes, span: WorkerSpan, number: int, height: float, axis: TimeAxis) -> None:
    """Write a step's number into its box, or those of several, if they fit."""
    label = f"{number} to {number + ceil(span.steps) - 1}" if span.steps > 1 else f"{number}"
    is_wide = axis.to_inches(span.end - span.start) > _DIGIT_WIDTH * (len(label) + 0.6)
    if span.kind == "step" and axis.shows(span.end) and is_wide:
        axes.text(
            axis.locate((span.start + span.end) / 2), height, label, ha="center",
            va="center_baseline", fontsize=_FONT_SIZE, in_layout=False,
            color=contrasting_text_colour(_BOX_COLOURS["step"]),
        )  # fmt: skip


def _label_waiting(axes: Axes, timeline: WorkerTimeline, worker: int, height: float) -> None:
    """Write at the end of a row for how much of the time its worker waits for others."""
    fraction = timeline.time_fraction(worker, "waiting")
    axes.text(
        1.006, height, f"waits {fraction:.0%}", transform=axes.get_yaxis_transform(),
        va="center_baseline", fontsize=8, color=TEXT_COLOUR if fraction >= 0.005 else MUTED_COLOUR,
    )  # fmt: skip


def _label_staleness(
    axes: Axes, timeline: WorkerTimeline, heights: Mapping[int, float], axis: TimeAxis
) -> None:
    """Write below the servers how stale each push is, where there is room."""
    pushes = [
        message
        for message in timeline.messages
        if message.staleness is not None and message.sender in heights and axis.shows(message.end)
    ]
    if not any(push.staleness for push in pushes):
        return
    height = heights[SERVERS] + 2 * _HALF_HEIGHT + 0.05
    width = _DIGIT_WIDTH * (max(len(f"{push.staleness}") for push in pushes) + 0.5)
    labelled: list[Seconds] = []
    for push in sorted(pushes, key=lambda push: -(push.staleness or 0)):  # the stalest come first
        if all(axis.to_inches(abs(push.end - time)) > width for time in labelled):
            labelled.append(push.end)
            axes.text(
                axis.locate(push.end), height, f"{push.staleness}", ha="center",
                va="center_baseline", fontsize=_FONT_SIZE, color=_ARROW_COLOURS["push"],
                in_layout=False,
            )  # fmt: skip
    axes.text(
        1.006, height, "staleness", transform=axes.get_yaxis_transform(), va="center_baseline",
        fontsize=8, color=_ARROW_COLOURS["push"],
    )  # fmt: skip
