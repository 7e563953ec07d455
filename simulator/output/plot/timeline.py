"""What runs when, by rank and stream.

Limits: the first 64 simulated ranks are shown, and of a step with very many passes only
its beginning and its end.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, PathPatch
from matplotlib.path import Path

from rehearsal.simulator.output.plot.style import INK, finished, readable_on, title_of, unit_of
from rehearsal.simulator.output.reporting.terms import cluster_noun, counted
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timeline import Span
from rehearsal.topologies.units import Seconds, format_quantity, number_in

_PHASES = {
    "forward": ("forward", "#3b6ea5"),
    "backward": ("backward", "#7fb08a"),
    "step": ("optimizer step", "#8f7ab8"),
    "message": ("communication", "#e08a3c"),
}
_MAX_RANKS = 64
_MAX_STACKED = 16  # ranks up to which the two panels are drawn one above the other
_MAX_PASSES = 64  # of one rank; beyond, its two ends are drawn
_END_PASSES = 24  # of one rank in each of them
_DIGIT = 0.0078  # width of one in a box, as a share of the figure
# Of each stream, offset and height in a rank's row; collectives share a lane.
_LANES = {
    "compute": (0.0, 0.56),
    "data": (0.58, 0.16),
    "tensor": (0.58, 0.16),
    "exchange": (0.58, 0.16),
    "pull": (0.76, 0.12),
    "gather": (0.58, 0.16),
    "reduce": (0.58, 0.16),
    "send-forward": (0.76, 0.12),
    "send-backward": (0.76, 0.12),
}
_MIDDLE = 0.29  # of a rank's row: where its name and its passes' numbers stand


def plot_timeline(result: Prediction, path: str | os.PathLike[str] | None = None) -> Figure:
    """Plot the ops of one step by rank and stream, and save it to `path` if given.

    Raises:
        UnknownFormat: `path` does not end in `.svg` or `.png`.
    """
    return finished(lambda: _timeline(result), path)


def _timeline(result: Prediction) -> Figure:
    ranks = min(len(result.timeline.roles), _MAX_RANKS)
    spans = [s for s in result.timeline.spans if s.rank < ranks and s.end > s.start]
    if result.routed:
        spans = _whole_passes(spans)
    windows = list(_windows(spans, result.timeline.step_time))
    # Stacked panels get the full width; deep pipelines need the height for ranks.
    rows, columns = (len(windows), 1) if ranks <= _MAX_STACKED else (1, len(windows))
    height = 1.0 + rows * min(15.0, 1.1 + 0.42 * ranks)
    figure = Figure(figsize=(11.0, height), layout="constrained")
    panels = list(figure.subplots(rows, columns, sharey=True, squeeze=False).flat)
    time = format_quantity(result.step_time_s, "s")
    figure.suptitle(
        f"{title_of(result)}: one step of {time}",
        x=0.008, ha="left", fontsize=12, fontweight="bold", color=INK,
    )  # fmt: skip
    unit = unit_of(format_quantity(windows[0][1] - windows[0][0], "s"))
    for axes, (start, end) in zip(panels, windows, strict=True):
        _draw_window(axes, spans, (start, end), unit, _DIGIT * columns)
        axes.set_xlabel(f"time [{unit}]")
    if len(windows) > 1:
        panels[0].set_title("start of the step")
        panels[1].set_title("end of the step")
    _name_ranks(panels[0], result, ranks)
    handles = [
        Patch(color=colour, label=name)
        for phase, (name, colour) in _PHASES.items()
        if any(span.op.body.phase == phase for span in spans)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=4, handlelength=0.9)
    return figure


def _whole_passes(spans: list[Span]) -> list[Span]:
    """Join the parts of each pass, which a graph splits at every collective."""
    joined: list[Span] = []
    latest: dict[int, int] = {}  # index of each rank's last compute span
    for span in spans:
        if span.stream == "compute":
            last = joined[latest[span.rank]] if span.rank in latest else None
            if last and last.end == span.start and last.op.name == span.op.name:
                # The last part has the pass's phase: recomputation comes first.
                joined[latest[span.rank]] = span._replace(start=last.start)
                continue
            latest[span.rank] = len(joined)
        joined.append(span)
    return joined


def _windows(spans: list[Span], step_time: Seconds) -> Iterator[tuple[Seconds, Seconds]]:
    """Parts of the step that are drawn: all of it, or its two ends."""
    passes: dict[int, int] = defaultdict(int)
    for span in spans:
        passes[span.rank] += span.stream == "compute"
    most = max(passes.values(), default=1)
    if most <= _MAX_PASSES:
        yield 0.0, step_time
        return
    # Filling and draining the pipeline belong to the picture.
    work = [span for span in spans if span.op.body.phase in {"forward", "backward"}]
    first = {span.rank: span.start for span in reversed(work)}
    last = {span.rank: span.end for span in work}
    least = step_time * _END_PASSES / most
    start = max(least, 1.2 * max(first.values()))
    end = min(step_time - least, step_time - 1.2 * (step_time - min(last.values())))
    if start < end:
        yield 0.0, start
        yield end, step_time
    else:
        yield 0.0, step_time


def _draw_window(
    axes: Axes, spans: list[Span], window: tuple[Seconds, Seconds], unit: str, digit: float
) -> None:
    start, end = window
    boxes: dict[tuple[str, str], list[list[tuple[float, float]]]] = defaultdict(list)
    for span in spans:
        if span.end <= start or span.start >= end:
            continue
        left, right = number_in(span.start, unit), number_in(span.end, unit)
        offset, height = _LANES[span.stream]
        top, bottom = span.rank + offset, span.rank + offset + height
        colour = _PHASES[span.op.body.phase][1]
        edge = "white"
        if span.stream.startswith("send"):
            edge = colour  # keeps a short message visible
        elif span.end - span.start < (end - start) * digit / 2:
            edge = "none"  # white edges would hide the box
        corners = [(left, top), (left, bottom), (right, bottom), (right, top)]
        boxes[colour, edge].append(corners)
        if span.stream == "compute":
            _name_pass(axes, span, window, unit, digit)
    # One path for each style: a collection would write the style for every box.
    for (colour, edge), polygons in boxes.items():
        path = Path.make_compound_path_from_polys(np.array(polygons))
        patch = PathPatch(path, facecolor=colour, edgecolor=edge, linewidth=0.4)
        axes.add_artist(patch).set_in_layout(False)
    axes.set_xlim(number_in(start, unit), number_in(end, unit))
    axes.spines["left"].set_visible(False)
    axes.tick_params(axis="y", length=0)


def _name_pass(
    axes: Axes, span: Span, window: tuple[Seconds, Seconds], unit: str, digit: float
) -> None:
    """Write the micro-batch of a pass into its box, if it is wide enough.

    Args:
        axes: where to.
        span: the pass.
        window: what is shown.
        unit: of the axis.
        digit: width of a digit, as a share of the axis.
    """
    letter = next((c for c in span.op.name if c in "FBIW"), None)
    number = span.op.name.rpartition(letter)[2] if letter else ""
    is_wide = (span.end - span.start) / (window[1] - window[0]) > digit * (len(number) + 0.4)
    is_inside = span.start >= window[0] and span.end <= window[1]
    if number.isdecimal() and is_wide and is_inside:
        middle = number_in((span.start + span.end) / 2, unit)
        axes.text(
            middle, span.rank + _MIDDLE, number, ha="center", va="center", fontsize=8,
            color=readable_on(_PHASES[span.op.body.phase][1]), clip_on=True,
            in_layout=False,
        )  # fmt: skip


def _name_ranks(axes: Axes, result: Prediction, ranks: int) -> None:
    roles = result.timeline.roles
    noun = cluster_noun(result.plan.cluster)
    names = []
    for role in roles[:ranks]:
        name = f"stage {role.pipeline}"
        if role.multiplicity > 1:
            name += f" ({counted(role.multiplicity, noun)})"
        elif len(roles) > 1:
            name += f", DP rank {role.data}, TP rank {role.tensor}"
        names.append(name)
    axes.set_yticks([rank + _MIDDLE for rank in range(ranks)], names)
    axes.set_ylim(ranks - 0.02, -0.12)  # the first rank on top
    if ranks < len(roles):
        axes.set_ylabel(f"the first {ranks} of {len(roles)} simulated ranks")
