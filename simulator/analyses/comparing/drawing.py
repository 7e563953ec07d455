"""What each difference between two plans moved: a bar for each, longer or shorter."""

from __future__ import annotations

from itertools import starmap
from typing import TYPE_CHECKING

from matplotlib.figure import Figure

from rehearsal.simulator.analyses.comparing.table import change_text
from rehearsal.simulator.output.plot.style import ALARM, FAINT, INK, PARTS, unit_of
from rehearsal.topologies.units import format_quantity, number_in

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing import Comparison

_HEIGHT = 0.4  # of a bar, in inches
_LINE = 0.18  # of a line of its label, in inches


def draw_comparison(comparison: Comparison) -> Figure:
    """Changes of the step time, the largest on top; they add up to the whole change."""
    moved = sorted(
        (
            ("\n".join(starmap(change_text, each.values.items())), each.moved.step_time_s)
            for each in comparison.differences
            if each.is_of_steps
        ),
        key=lambda pair: abs(pair[1]),
    )
    before, after = comparison.before.step_time_s, comparison.after.step_time_s
    if len(moved) != 1:
        moved = [("total", after - before), *moved]
    unit = unit_of(format_quantity(max(before, after), "s"))
    lines = max(name.count("\n") + 1 for name, _ in moved)
    height = 1.4 + max(_HEIGHT, _LINE * lines) * len(moved)
    figure = Figure(figsize=(8.0, height), layout="constrained")
    axes = figure.subplots()
    colours = [ALARM if change > 0 else PARTS["compute_s"][1] for _, change in moved]
    names, changes = zip(*moved, strict=True)
    widths = [number_in(each, unit) for each in changes]
    bars = axes.barh(range(len(names)), widths, color=colours, tick_label=names)
    axes.bar_label(bars, [f"{each / before:+.1%}" for each in changes], padding=4)
    axes.use_sticky_edges = False
    axes.margins(x=0.15)
    axes.axvline(0, color=FAINT, linewidth=1)
    axes.set_xlabel(f"change in step time [{unit}]")
    times = [format_quantity(time, "s") for time in (before, after)]
    figure.suptitle(
        f"Step time: {times[0]} before, {times[1]} after",
        x=0.012, ha="left", fontsize=12, fontweight="bold", color=INK,
    )  # fmt: skip
    return figure
