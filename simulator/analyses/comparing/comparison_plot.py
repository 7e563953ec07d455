"""A bar chart of each key's contribution to the change in step time, duration and cost."""

from __future__ import annotations

from collections.abc import Callable

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.comparing.comparison_data import ComparisonData
from rehearsal.simulator.analyses.comparing.comparison_report import (
    label_difference,
    rank_differences,
)
from rehearsal.simulator.analyses.plot_elements import (
    find_bar_limit,
    mark_cut,
)
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    MUTED_COLOUR,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.topologies.units import (
    format_dollars,
    format_duration,
    format_quantity,
)

_BAR_HEIGHT = 0.4  # inches
_LABEL_LINE_HEIGHT = 0.18  # inches


def draw_comparison(comparison: ComparisonData) -> Figure:
    """Plot each key's change in step time and, with `[run]`, in the run; the largest on top."""
    costs = comparison.costs
    differences = rank_differences(comparison)[::-1]  # `barh` draws the last bar on top
    names = [*map(label_difference, differences)]
    if len(names) != 1:
        names.insert(0, "total")
    before, after = comparison.before.step_time_s, comparison.after.step_time_s
    times = [format_quantity(time, "s") for time in (before, after)]
    title = f"Step time: {times[0]} before, {times[1]} after ({after / before - 1:+,.1%})"
    panels: list[tuple[str, list[float], Callable[[float], str]]] = [
        ("step time", [diff.contribution.step_time_s for diff in differences], format_seconds)
    ]
    if costs:
        runs = [diff.run for diff in differences if diff.run]
        panels.append(("duration", [run.time_s for run in runs], format_duration))
        if costs[0].money and costs[1].money is not None:
            panels.append(("cost", [run.money for run in runs], format_dollars))
        totals = [
            f"{format_duration(cost.time_s)},"
            f" {'no price' if cost.money is None else format_dollars(cost.money)},"
            f" goodput {cost.goodput:.1%}"
            for cost in costs
        ]
        title += f"\nRun: {totals[0]} before; {totals[1]} after"
    max_label_lines = max(name.count("\n") + 1 for name in names)
    height = 1.4 + max(_BAR_HEIGHT, _LABEL_LINE_HEIGHT * max_label_lines) * len(names)
    figure = Figure(figsize=(4.5 + 2.6 * len(panels), height), layout="constrained")
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False).flat
    for axes, (label, changes, format_value) in zip(all_axes, panels, strict=True):
        _draw_changes(
            axes, names, changes if len(changes) == 1 else [sum(changes), *changes], format_value
        )
        axes.set_title(f"change in {label}", loc="center")
    set_figure_title(figure, title)
    return figure


def _draw_changes(
    axes: Axes, names: list[str], changes: list[float], format_value: Callable[[float], str]
) -> None:
    colours = [
        ALERT_COLOUR if change > 0 else COMPONENT_STYLES["compute_s"][1] for change in changes
    ]
    limit = find_bar_limit(map(abs, changes))
    lengths = [max(-limit, min(change, limit)) for change in changes]
    bars = axes.barh(range(len(names)), lengths, color=colours, tick_label=names)
    axes.bar_label(
        bars,
        [
            f"{'-' if change < 0 else '+'}{format_value(abs(change))}" if change else "0"
            for change in changes
        ],
        padding=4,
    )
    for row, length in enumerate(lengths):
        if length != changes[row]:
            mark_cut(axes, row, length)
    axes.set_xticks([])  # each bar has its value
    axes.tick_params(axis="y", length=0)
    axes.spines[["left", "bottom"]].set_visible(False)
    # Otherwise the margins stop at zero and cut off the labels of short bars.
    axes.use_sticky_edges = False
    axes.margins(x=0.6)
    axes.axvline(0, color=MUTED_COLOUR, linewidth=1)
