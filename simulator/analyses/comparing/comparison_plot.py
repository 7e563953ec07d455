"""A bar chart of each key's contribution to the change in step time."""

from __future__ import annotations

from itertools import starmap
from typing import TYPE_CHECKING

from matplotlib.figure import Figure

from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    MUTED_COLOUR,
    extract_unit,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import format_change
from rehearsal.topologies.units import convert_to_unit, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing import Comparison

_BAR_HEIGHT = 0.4  # inches
_LABEL_LINE_HEIGHT = 0.18  # inches


def draw_comparison(comparison: Comparison) -> Figure:
    """Plot each key's change in step time, with the largest on top."""
    contributions = [
        ("\n".join(starmap(format_change, diff.values.items())), diff.contribution.step_time_s)
        for diff in comparison.differences
        if diff.affects_step
    ]
    contributions.sort(key=lambda pair: abs(pair[1]))  # `barh` draws the last bar on top
    before, after = comparison.before.step_time_s, comparison.after.step_time_s
    if len(contributions) != 1:
        contributions = [("total", after - before), *contributions]
    unit = extract_unit(format_quantity(max(before, after), "s"))
    max_label_lines = max(name.count("\n") + 1 for name, _ in contributions)
    height = 1.4 + max(_BAR_HEIGHT, _LABEL_LINE_HEIGHT * max_label_lines) * len(contributions)
    figure = Figure(figsize=(8.0, height), layout="constrained")
    axes = figure.subplots()
    names, changes = zip(*contributions, strict=True)
    colours = [
        ALERT_COLOUR if change > 0 else COMPONENT_STYLES["compute_s"][1] for change in changes
    ]
    widths = [convert_to_unit(change, unit) for change in changes]
    bars = axes.barh(range(len(names)), widths, color=colours, tick_label=names)
    axes.bar_label(bars, [f"{change / before:+.1%}" for change in changes], padding=4)
    # Otherwise the margins stop at zero and cut off the labels of short bars.
    axes.use_sticky_edges = False
    axes.margins(x=0.15)
    axes.axvline(0, color=MUTED_COLOUR, linewidth=1)
    axes.set_xlabel(f"change in step time [{unit}]")
    times = [format_quantity(time, "s") for time in (before, after)]
    set_figure_title(figure, f"Step time: {times[0]} before, {times[1]} after")
    return figure
