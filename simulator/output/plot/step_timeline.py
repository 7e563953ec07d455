"""Plot the timeline of a step, by rank and stream.

Limits: only the first 64 simulated ranks are shown. For a step with very many passes, only its
start and its end are shown.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, PathPatch
from matplotlib.path import Path

from rehearsal.simulator.output.plot.style import (
    contrasting_text_colour,
    extract_unit,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun, name_rank_nodes, pluralize
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.timeline import Span
from rehearsal.units import Seconds, convert_to_unit, format_quantity

_PHASE_STYLES = {
    "forward": ("forward", "#3b6ea5"),
    "backward": ("backward", "#7fb08a"),
    "step": ("optimizer step", "#8f7ab8"),
    "message": ("communication", "#e08a3c"),
}
_MAX_RANKS = 64
_MAX_STACKED_RANKS = 16  # with more ranks, the two panels are side by side
_MAX_PASSES = 64  # per rank; with more, only the two ends of the step are drawn
_PASSES_PER_END = 24  # per rank
_MAX_LEGIBLE_SPANS = 500
_DIGIT_WIDTH = 0.0078  # as a fraction of the figure width
# Offset and height of each stream within a rank's row; collectives share a lane.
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
_LABEL_OFFSET = 0.29  # vertical position of labels within a rank's row


def draw_step_timeline(result: Prediction, title: str) -> Figure:
    """Draw the ops of one step by rank and stream."""
    num_ranks = min(len(result.timeline.sim_ranks), _MAX_RANKS)
    spans = [
        span for span in result.timeline.spans if span.rank < num_ranks and span.end > span.start
    ]
    passes = _merge_spans_of_same_pass(spans)
    # Many per-layer collectives stay legible only in windows of a few layers.
    window_spans = passes if result.routed or len(spans) <= _MAX_LEGIBLE_SPANS else spans
    time_windows = list(_iter_time_windows(window_spans, result.timeline.step_time))
    # Stacked panels get the full width; deep pipelines need the height for ranks.
    num_panel_rows, num_panel_columns = (
        (len(time_windows), 1) if num_ranks <= _MAX_STACKED_RANKS else (1, len(time_windows))
    )
    height = 1.0 + num_panel_rows * min(15.0, 1.1 + 0.42 * num_ranks)
    figure = Figure(figsize=(11.0, height), layout="constrained")
    panels = list(
        figure.subplots(num_panel_rows, num_panel_columns, sharey=True, squeeze=False).flat
    )
    set_figure_title(figure, title, x=0.008)
    unit = extract_unit(format_quantity(time_windows[0][1] - time_windows[0][0], "s"))
    for axes, (start, end) in zip(panels, time_windows, strict=True):
        _draw_window(axes, passes, (start, end), unit, _DIGIT_WIDTH * num_panel_columns)
        axes.set_xlabel(f"time [{unit}]")
    if len(time_windows) > 1:
        panels[0].set_title("start of the step")
        panels[1].set_title("end of the step")
    _label_ranks(panels[0], result, num_ranks)
    handles = [
        Patch(color=colour, label=name)
        for phase, (name, colour) in _PHASE_STYLES.items()
        if any(span.op.sequence.phase == phase for span in spans)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=4, handlelength=0.9)
    return figure


def _merge_spans_of_same_pass(spans: list[Span]) -> list[Span]:
    """Merge the compute spans of a forward or backward pass that collectives split apart."""
    merged: list[Span] = []
    last_compute_index: dict[int, int] = {}  # index of each rank's last compute span
    for span in spans:
        if span.stream == "compute":
            index = last_compute_index.get(span.rank)
            if (
                index is not None
                and merged[index].end == span.start
                and merged[index].op.name == span.op.name
            ):
                # Keep the last segment's phase, because recomputation comes first.
                merged[index] = span._replace(start=merged[index].start)
                continue
            last_compute_index[span.rank] = len(merged)
        merged.append(span)
    return merged


def _iter_time_windows(spans: list[Span], step_time: Seconds) -> Iterator[tuple[Seconds, Seconds]]:
    """Yield the time ranges to draw: the entire step, or its two ends."""
    passes_by_rank = Counter(span.rank for span in spans if span.stream == "compute")
    max_passes = max(passes_by_rank.values(), default=1)
    if max_passes <= _MAX_PASSES:
        yield 0.0, step_time
        return
    # Always include the pipeline's warm-up and cool-down.
    pass_spans = [span for span in spans if span.op.sequence.phase in {"forward", "backward"}]
    # The last entry for a key wins, so the reversed order keeps each rank's first pass.
    first_start_by_rank = {span.rank: span.start for span in reversed(pass_spans)}
    last_end_by_rank = {span.rank: span.end for span in pass_spans}
    min_duration = step_time * _PASSES_PER_END / max_passes
    start = max(min_duration, 1.2 * max(first_start_by_rank.values()))
    end = min(
        step_time - min_duration, step_time - 1.2 * (step_time - min(last_end_by_rank.values()))
    )
    if start < end:
        yield 0.0, start
        yield end, step_time
    else:
        yield 0.0, step_time


def _draw_window(
    axes: Axes, spans: list[Span], window: tuple[Seconds, Seconds], unit: str, digit_width: float
) -> None:
    start, end = window
    boxes_by_style: dict[tuple[str, str], list[list[tuple[float, float]]]] = defaultdict(list)
    for span in spans:
        if span.end <= start or span.start >= end:
            continue
        left, right = convert_to_unit(span.start, unit), convert_to_unit(span.end, unit)
        offset, height = _LANES[span.stream]
        top, bottom = span.rank + offset, span.rank + offset + height
        colour = _PHASE_STYLES[span.op.sequence.phase][1]
        edge_colour = "white"
        if span.stream.startswith("send"):
            edge_colour = colour  # keeps a short message visible
        elif span.end - span.start < (end - start) * digit_width / 2:
            edge_colour = "none"  # white edges would hide the box
        corners = [(left, top), (left, bottom), (right, bottom), (right, top)]
        boxes_by_style[colour, edge_colour].append(corners)
        if span.stream == "compute":
            _label_pass(axes, span, window, unit, digit_width)
    # One path for each style: a collection would write the style for every box.
    for (colour, edge_colour), polygons in boxes_by_style.items():
        path = Path.make_compound_path_from_polys(np.array(polygons))
        patch = PathPatch(path, facecolor=colour, edgecolor=edge_colour, linewidth=0.4)
        axes.add_artist(patch).set_in_layout(False)
    axes.set_xlim(convert_to_unit(start, unit), convert_to_unit(end, unit))
    axes.spines["left"].set_visible(False)
    axes.tick_params(axis="y", length=0)


def _label_pass(
    axes: Axes, span: Span, window: tuple[Seconds, Seconds], unit: str, digit_width: float
) -> None:
    """Write the micro-batch index into a pass's box, if the box is wide enough."""
    pass_letter = next((char for char in span.op.name if char in "FBIW"), None)
    microbatch = span.op.name.rpartition(pass_letter)[2] if pass_letter else ""
    box_width = (span.end - span.start) / (window[1] - window[0])
    is_wide = box_width > digit_width * (len(microbatch) + 0.4)
    is_inside = span.start >= window[0] and span.end <= window[1]
    if microbatch.isdecimal() and is_wide and is_inside:
        middle = convert_to_unit((span.start + span.end) / 2, unit)
        axes.text(
            middle, span.rank + _LABEL_OFFSET, microbatch, ha="center", va="center", fontsize=8,
            color=contrasting_text_colour(_PHASE_STYLES[span.op.sequence.phase][1]), clip_on=True,
            in_layout=False,
        )  # fmt: skip


def _label_ranks(axes: Axes, result: Prediction, num_ranks: int) -> None:
    sim_ranks = result.timeline.sim_ranks
    noun = cluster_noun(result.plan.cluster)
    num_stages = len({sim_rank.pipeline for sim_rank in sim_ranks})
    names = []
    for sim_rank in sim_ranks[:num_ranks]:
        name = f"stage {sim_rank.pipeline}"
        if sim_rank.multiplicity > 1:
            name += f" ({pluralize(sim_rank.multiplicity, noun)})"
        elif len(sim_ranks) > num_stages:
            name += f", DP rank {sim_rank.data}, TP rank {sim_rank.tensor}"
        names.append(name + name_rank_nodes(result.job, sim_rank))
    axes.set_yticks([rank + _LABEL_OFFSET for rank in range(num_ranks)], names)
    axes.set_ylim(num_ranks - 0.02, -0.12)  # the first rank on top
    if num_ranks < len(sim_ranks):
        axes.set_ylabel(f"the first {num_ranks} of {len(sim_ranks)} simulated ranks")
