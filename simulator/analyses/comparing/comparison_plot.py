"""A bar chart of each key's contribution to the change in step time, duration and cost."""

from __future__ import annotations

from itertools import starmap

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.comparing.comparison_data import ComparisonData
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    MUTED_COLOUR,
    extract_unit,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import format_change
from rehearsal.topologies.units import (
    convert_to_unit,
    format_dollars,
    format_duration,
    format_quantity,
)

_BAR_HEIGHT = 0.4  # inches
_LABEL_LINE_HEIGHT = 0.18  # inches


def draw_comparison(comparison: ComparisonData) -> Figure:
    """Plot each key's change in step time and, with `[run]`, in the run; the largest on top."""
    costs = comparison.costs
    differences = [diff for diff in comparison.differences if diff.affects_step or costs]
    # `barh` draws the last bar on top.
    differences.sort(
        key=lambda diff: abs(diff.run.time_s if diff.run else diff.contribution.step_time_s)
    )
    names = ["\n".join(starmap(format_change, diff.values.items())) for diff in differences]
    if len(names) != 1:
        names.insert(0, "total")
    before, after = comparison.before.step_time_s, comparison.after.step_time_s
    unit = extract_unit(format_quantity(max(before, after), "s"))
    times = [format_quantity(time, "s") for time in (before, after)]
    title = f"Step time: {times[0]} before, {times[1]} after"
    changes = [convert_to_unit(diff.contribution.step_time_s, unit) for diff in differences]
    panels = [(f"step time [{unit}]", changes, convert_to_unit(before, unit))]
    if costs:
        runs = [diff.run for diff in differences if diff.run]
        days = [convert_to_unit(run.time_s, "d") for run in runs]
        panels.append(("duration [days]", days, convert_to_unit(costs[0].time_s, "d")))
        if costs[0].money and costs[1].money is not None:
            panels.append(("cost [$]", [run.money for run in runs], costs[0].money))
        totals = [
            f"{format_duration(cost.time_s)},"
            f" {'no price' if cost.money is None else format_dollars(cost.money)},"
            f" goodput {cost.goodput:.1%}"
            for cost in costs
        ]
        title += f"\nRun: {totals[0]} before; {totals[1]} after"
    max_label_lines = max(name.count("\n") + 1 for name in names)
    height = 1.4 + max(_BAR_HEIGHT, _LABEL_LINE_HEIGHT * max_label_lines) * len(names)
    figure = Figure(figsize=(6.0 + 2.0 * len(panels), height), layout="constrained")
    all_axes = figure.subplots(1, len(panels), sharey=True, squeeze=False).flat
    for axes, (label, changes, baseline) in zip(all_axes, panels, strict=True):
        _draw_changes(
            axes, names, changes if len(changes) == 1 else [sum(changes), *changes], baseline
        )
        axes.set_xlabel(f"change in {label}")
    set_figure_title(figure, title)
    return figure


def _draw_changes(axes: Axes, names: list[str], changes: list[float], baseline: float) -> None:
    colours = [
        ALERT_COLOUR if change > 0 else COMPONENT_STYLES["compute_s"][1] for change in changes
    ]
    bars = axes.barh(range(len(names)), changes, color=colours, tick_label=names)
    axes.bar_label(bars, [f"{change / baseline:+.1%}" for change in changes], padding=4)
    # Otherwise the margins stop at zero and cut off the labels of short bars.
    axes.use_sticky_edges = False
    axes.margins(x=0.3)
    axes.axvline(0, color=MUTED_COLOUR, linewidth=1)
