"""The plot of a search: each layout's step time by part, and its peak memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from rehearsal.simulator.analyses.search.advice import incomplete
from rehearsal.simulator.analyses.search.layout import Layout
from rehearsal.simulator.analyses.search.table import title
from rehearsal.simulator.analyses.search.wording import degrees, gpus, schedule, shard_group
from rehearsal.simulator.output.plot.style import ALARM, FAINT, INK, PARTS, unit_of
from rehearsal.simulator.prediction.sweeping.points import Measures, Point
from rehearsal.topologies.units import Ratio, format_quantity, number_in

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.findings import Search

_VISIBLE: Ratio = 5e-4  # of a step
_CLIPPED: Ratio = 2.0  # of the slowest ranked layout: a longer bar is cut off


def draw(search: Search) -> Figure:
    """One row per layout, the best on top."""
    rows = [(point, point.measures) for point in search.points if point.measures]
    figure = Figure(figsize=(10.0, 1.6 + 0.46 * max(len(rows), 1)), layout="constrained")
    heading = "\n".join([*incomplete(search), title(search)])
    figure.suptitle(heading, x=0.012, ha="left", fontsize=12, fontweight="bold")
    if not rows:
        figure.text(0.012, 0.4, "No layout fits.", color=ALARM)
        return figure
    times, memory = figure.subplots(1, 2, sharey=True, width_ratios=(4, 1))
    _draw_times(times, search, [measures for _, measures in rows])
    _draw_memory(memory, [measures for _, measures in rows])
    times.set_yticks(range(len(rows)), [_label(search, p) for p, _ in rows], fontsize=8)
    times.set_ylim(len(rows) - 0.45, -0.55)
    for axes in (times, memory):
        axes.tick_params(axis="y", length=0)
        axes.spines["left"].set_visible(False)
    handles = [
        Patch(color=colour, label=name)
        for part, (name, colour) in PARTS.items()
        if any(measures.share(part) >= _VISIBLE for _, measures in rows)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=5, handlelength=0.9)
    return figure


def _label(search: Search, point: Point) -> str:
    """Two short lines: the degrees, and the other choices that are not defaults."""
    layout = Layout.of(point)
    first = "yours: " * (point is search.own) + degrees(layout)
    if len(search.request.nodes) > 1 and point.devices:
        first += f" ({gpus(point.devices)})"
    group = shard_group(layout)
    details = (
        layout.pipeline > 1 and schedule(layout),
        layout.sequence and "SP",
        layout.zero and f"ZeRO-{layout.zero}" + (f"/{group}" if group else ""),
        f"MBS {layout.micro}",
        layout.recompute != "none" and f"AC {layout.recompute}",
    )
    return f"{first}\n{', '.join(str(each) for each in details if each)}"


def _draw_times(axes: Axes, search: Search, rows: list[Measures]) -> None:
    longest = max(measures.step_time_s for measures in rows)
    others = [p.measures for p in search.ranked if p is not search.own]
    slowest = max((each.step_time_s for each in others if each), default=longest)
    end = min(longest, _CLIPPED * slowest)
    unit = unit_of(format_quantity(end, "s"))
    for row, measures in enumerate(rows):
        left = 0.0
        scale = min(end / measures.step_time_s, 1.0)
        for part, (_, colour) in PARTS.items():
            if measures.share(part) >= _VISIBLE:
                width = scale * number_in(getattr(measures.breakdown, part), unit)
                axes.barh(row, width, left=left, height=0.66, color=colour)
                left += width
        text = format_quantity(measures.step_time_s, "s") + "\n (not to scale)" * (scale < 1)
        axes.text(left, row, f" {text}", va="center", color=INK, fontsize=8.5)
    axes.set_xlim(0, 1.2 * number_in(end, unit))
    axes.set_xlabel(f"step time [{unit}]")


def _draw_memory(axes: Axes, rows: list[Measures]) -> None:
    capacity = number_in(max(each.memory_capacity_bytes for each in rows), "GiB")
    for row, measures in enumerate(rows):
        peak = number_in(measures.memory_peak_bytes, "GiB")
        colour = FAINT if measures.fits else ALARM
        axes.barh(row, min(peak, capacity), height=0.66, color=colour, alpha=0.45)
        axes.text(0, row, f" {peak:,.1f}", va="center", color=INK, fontsize=8.5)
    axes.axvline(capacity, color=ALARM, linewidth=0.8)
    axes.set_xlim(0, 1.03 * capacity)
    axes.set_xlabel("peak memory [GiB]")
