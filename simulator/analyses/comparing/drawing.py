"""What each difference between two plans moved: a bar for each, longer or shorter."""

from __future__ import annotations

from typing import TYPE_CHECKING

from matplotlib.figure import Figure

from rehearsal.simulator.output.plot.style import ALARM, FAINT, INK, PARTS, unit_of
from rehearsal.topologies.units import format_quantity, number_in

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing import Comparison

_HEIGHT = 0.4  # of a bar, in inches


def draw_comparison(comparison: Comparison) -> Figure:
    """Changes of the step time, the largest on top; they add up to the whole change."""
    moved = sorted(
        (
            (", ".join(each.values), each.moved.step_time_s)
            for each in comparison.differences
            if each.is_of_steps
        ),
        key=lambda pair: abs(pair[1]),
    )
    before, after = comparison.before.step_time_s, comparison.after.step_time_s
    if len(moved) != 1:
        moved = [("together", after - before), *moved]
    unit = unit_of(format_quantity(max(before, after), "s"))
    figure = Figure(figsize=(8.0, 1.4 + _HEIGHT * len(moved)), layout="constrained")
    axes = figure.subplots()
    colours = [ALARM if change > 0 else PARTS["compute_s"][1] for _, change in moved]
    names, changes = zip(*moved, strict=True)
    axes.barh(names, [number_in(each, unit) for each in changes], color=colours)
    axes.axvline(0, color=FAINT, linewidth=1)
    axes.set_xlabel(f"change of the step time [{unit}]")
    times = [format_quantity(time, "s") for time in (before, after)]
    figure.suptitle(
        f"A step of {times[0]} becomes one of {times[1]}",
        x=0.012, ha="left", fontsize=12, fontweight="bold", color=INK,
    )  # fmt: skip
    return figure
