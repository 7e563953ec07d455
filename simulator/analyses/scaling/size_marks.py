"""What a plot over a job's size marks: the ideal, the edge of a node, and where curves end."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.lines import Line2D

from rehearsal.simulator.analyses.one_node_baseline import compare_capacity
from rehearsal.simulator.analyses.plot_elements import REFERENCE_LINE_STYLE
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.output.plot.style import MUTED_COLOUR
from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.planning.variants import GPUS_KEY

_RATES = ("throughput", "speedup", "efficiency")
_TIMES = ("step time", "duration")
_END_STYLE: dict[str, Any] = {"linestyle": "none", "marker": "x", "markersize": 11}


def draw_linear_scaling(
    axes: Axes, grid: SweepGrid, size: SweepAxis, positions: Sequence[Position], quantity: Quantity
) -> dict[str, Any]:
    """Draw the quantity at the throughput per GPU of the panel's best point on the fewest GPUs.

    Returns the entry of the legend, if the quantity has such an ideal.
    """
    name = quantity.name.partition(" [")[0]  # without the unit of the axis
    has_ideal = name == "throughput" or (grid.layout_axis and name in _RATES + _TIMES)
    points = {each: grid.points[each] for each in positions if quantity.get(grid.points[each])}
    if not (has_ideal and points):
        return {}
    rates = {each: point.measures.throughput for each, point in points.items()}
    best = min(points, key=lambda each: (points[each].devices, -rates[each]))
    ideal = {}
    for position, point in points.items():
        efficiency = compare_capacity(points[best], point) * rates[position] / rates[best]
        value = quantity.get(point) or 0.0
        x = size.numbers[position[size.index]]
        ideal[x] = value / efficiency if name in _RATES else value * efficiency
    sizes = sorted(ideal)
    (line,) = axes.plot(sizes, [ideal[x] for x in sizes], zorder=1, **REFERENCE_LINE_STYLE)
    return {"linear scaling": line}


def mark_node_size(axes: Axes, size: SweepAxis, points: Sequence[Any]) -> dict[str, Any]:
    """Shade the GPU counts that fit in one node, if the job leaves it within the plot."""
    clusters = [point.plan.cluster for point in points if point.plan]
    node_sizes = {cluster.node_size for cluster in clusters}
    if size.keys[0] != GPUS_KEY or len(node_sizes) != 1:
        return {}
    (node_size,) = node_sizes
    smallest = min(size.numbers.values())
    if not smallest <= node_size < max(size.numbers.values()):
        return {}
    axes.axvspan(smallest / 2, node_size, color=MUTED_COLOUR, alpha=0.08, linewidth=0, zorder=0)
    line = axes.axvline(node_size, color=MUTED_COLOUR, linestyle=":", linewidth=1.5, zorder=1)
    return {f"one node ({pluralize(node_size, cluster_noun(clusters[0]))})": line}


def find_curve_end(line: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the last label at which a curve has a prediction, and why the next has none.

    The label is empty if the curve has no prediction at all. None if it reaches the last size.
    """
    labels = [*line]
    predicted = [label for label in labels if not line[label].issues]
    following = labels[labels.index(predicted[-1]) + 1 :] if predicted else labels
    if not following:
        return None
    return predicted[-1] if predicted else "", line[following[0]].issues[0].problem


def mark_curve_end(
    axes: Axes, size: SweepAxis, line: Mapping[str, Any], quantity: Quantity, colour: str
) -> dict[str, Any]:
    """Cross the last point of a curve that cannot go on."""
    end = find_curve_end(line)
    if end is None or not end[0] or (y := quantity.column.get(line[end[0]])) is None:
        return {}
    axes.plot(size.numbers[end[0]], y, color=colour, **_END_STYLE)
    return {"cannot go on": Line2D([], [], color=MUTED_COLOUR, **_END_STYLE)}


def describe_curve_ends(grid: SweepGrid, size: SweepAxis, curves: SweepAxis) -> list[str]:
    """Say why each curve that stops before the largest size does so."""
    others = [axis for axis in grid.axes if axis is not size and axis is not curves]
    lines = []
    for positions in grid.group([curves]).values():
        ends = {
            grid.describe(each, others): find_curve_end(grid.get_line(size, each))
            for each in positions
        }
        kind = grid.describe(positions[0], [curves])
        for panel, end in ends.items():
            if end is None:
                continue
            label, reason = end
            name = kind if len({*ends.values()}) == 1 else f"{kind} with {panel}"
            verb = f"ends at {size.phrases[label]}" if label else "cannot run"
            lines.append(f"{name[:1].upper()}{name[1:]} {verb}: {reason}.")
    return [*dict.fromkeys(lines)]
