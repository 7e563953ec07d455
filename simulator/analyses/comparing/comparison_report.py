"""Format a comparison of two plans as text or HTML."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import fields
from functools import partial
from itertools import starmap
from operator import attrgetter
from typing import Any

from rehearsal.simulator.analyses.comparing.comparison_data import (
    ComparisonData,
    Difference,
    RunTotals,
    StepMetrics,
    find_winning_scheme,
)
from rehearsal.simulator.analyses.comparing.shapley import MAX_EXACT_CHANGES
from rehearsal.simulator.analyses.learn_command import (
    format_command_html,
    format_step_warning,
    wrap_command,
)
from rehearsal.simulator.analyses.point_columns import DURATION_INTERVAL, FITS, RELATIVE_ERROR
from rehearsal.simulator.analyses.ratio_range import is_too_close, list_fabric_notes, speedup_range
from rehearsal.simulator.analyses.run_summary import (
    describe_run,
)
from rehearsal.simulator.analyses.scaling.scaling_summary import COMPONENT_NAMES
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_change
from rehearsal.simulator.output.reporting.table_formatting import (
    align_columns,
    format_html_table,
    format_seconds,
)
from rehearsal.simulator.output.table import Column, Item, build_row
from rehearsal.simulator.planning.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.run_cost import RunCost
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.topologies.units import (
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_SHORT_NAMES = {"exposed_communication_s": "comm", "bubble_s": "bubble"}
_SHORT_NAMES |= {"synchronization_s": "waiting", "host_s": "host"}
_SHORT_NAMES |= {"cpu_optimizer_s": "CPU opt.", "host_copies_s": "offload"}
_COMPONENTS = [
    field.name
    for field in fields(StepMetrics)
    if field.name not in {"step_time_s", "memory_peak_bytes"}
]


def _name_largest_component(metrics: StepMetrics, *, of_time: bool) -> str:
    names = (name for name in _COMPONENTS if name.endswith("_s") == of_time)
    name = max(names, key=lambda name: abs(getattr(metrics, name)))
    if not getattr(metrics, name):
        return ""
    return _SHORT_NAMES.get(name, COMPONENT_NAMES.get(name, name))


# Each column describes a plan's total as well as a key's contribution to its change.
_STEP_COLUMNS: list[Column[StepMetrics]] = [
    Column(None, "step", attrgetter("step_time_s"), format_seconds),
    Column(None, "mainly", partial(_name_largest_component, of_time=True)),
    Column(None, "memory", attrgetter("memory_peak_bytes"), format_memory),
    Column(None, "mainly", partial(_name_largest_component, of_time=False)),
]


def _list_run_columns(comparison: ComparisonData) -> list[Column[RunCost | RunTotals]]:
    has_prices = all(cost.money is not None for cost in comparison.costs or ())

    def get_cost(run: RunCost | RunTotals) -> float | None:
        # A change in cost is known only if both runs have a price.
        return run.money if has_prices or isinstance(run, RunCost) else None

    return [
        Column("duration_s", "run time", attrgetter("time_s"), format_duration),
        Column("cost_usd", "cost", get_cost, format_dollars),
        Column(None, "energy", attrgetter("energy_j"), lambda energy: format_quantity(energy, "J")),
        Column("goodput", "goodput", attrgetter("goodput"), "{:.1%}".format),
    ]


def build_run_row(comparison: ComparisonData, difference: Difference) -> dict[str, Any]:
    """Return a key's contributions to the run, under the names that `scale` and `search` use."""
    return build_row(_list_run_columns(comparison), difference.run) if difference.run else {}


def format_comparison(comparison: ComparisonData, points: Sequence[SweepPoint]) -> str:
    """Format the tables and the conclusion as text; `points` are the two plans' predictions."""
    lines = []
    for grid in filter(None, (_build_step_grid(comparison), _build_run_grid(comparison))):
        lines += [*align_columns(grid, num_left=1), ""]
    lines += _format_conclusion(comparison, points)
    if command := wrap_command(comparison.learn_command):
        lines += ["", *command]
    return "\n".join(lines)


def format_comparison_html(comparison: ComparisonData, points: Sequence[SweepPoint]) -> str:
    """Format the tables and the conclusion as HTML; `points` are the two plans' predictions."""
    run_grid, conclusion = _build_run_grid(comparison), _format_conclusion(comparison, points)
    html = format_html_table(
        "Effect of each change", _build_step_grid(comparison), () if run_grid else conclusion
    )
    if run_grid:
        html += format_html_table("Effect on the whole run", run_grid, conclusion)
    return html + format_command_html(comparison.learn_command)


def _build_step_grid(comparison: ComparisonData) -> list[list[str]]:
    """Return the table of step time and memory, largest change in time first."""
    changes = [(diff, diff.contribution) for diff in comparison.differences if diff.affects_step]
    changes.sort(key=lambda pair: -abs(pair[1].step_time_s))
    totals = comparison.before, comparison.after
    return _build_grid(_STEP_COLUMNS, totals, changes) if changes else []


def _build_run_grid(comparison: ComparisonData) -> list[list[str]]:
    """Return the table of training time, cost and energy, largest change in cost first."""
    changes = [(diff, diff.run) for diff in comparison.differences if diff.run]
    changes.sort(key=lambda pair: -abs(pair[1].money))
    if not changes or comparison.costs is None:
        return []
    return _build_grid(_list_run_columns(comparison), comparison.costs, changes)


def _build_grid(
    columns: Sequence[Column[Item]],
    totals: tuple[Item, Item],
    changes: Iterable[tuple[Difference, Item]],
) -> list[list[str]]:
    """Return the headings, the first plan's totals, a row per changed key, and the second's."""
    before, after = ([_format_total(column, total) for column in columns] for total in totals)
    grid = [["", *(column.heading or "" for column in columns)], ["before", *before]]
    for difference, change in changes:
        first_label, *other_labels = starmap(format_change, difference.values.items())
        grid.append([first_label, *(_format_contribution(column, change) for column in columns)])
        grid += [[f"  and {label}", *[""] * len(columns)] for label in other_labels]
    return [*grid, ["after", *after]]


def _format_total(column: Column[Item], total: Item) -> str:
    """Format an amount; a column of words only describes changes."""
    return "" if isinstance(column.get(total), str) else column.format_cell(total, "unknown")


def _format_contribution(column: Column[Item], change: Item) -> str:
    """Format an amount with its sign."""
    value = column.get(change)
    if not isinstance(value, int | float):
        return column.format_cell(change, "unknown")
    text = column.format(abs(value))
    return f"{'-' if value < 0 else '+'}{text}" if value and text != "0.0%" else "0"


def _format_conclusion(comparison: ComparisonData, points: Sequence[SweepPoint]) -> list[str]:
    lines = [_format_summary(comparison), *_format_speedup(comparison, points)]
    if (winner := find_winning_scheme(comparison)) and (warning := format_step_warning(winner)):
        lines.append(warning)
    for name, point in zip(("before", "after"), points, strict=False):
        if get_run(point):
            lines.append(
                f"The run {name}: {describe_run(point)}; fits: {FITS.format_cell(point)};"
                f" 90 % interval: {DURATION_INTERVAL.format_cell(point)}."
            )
        if error := RELATIVE_ERROR.format_cell(point, dash=""):
            lines.append(f"Standard error of the step time {name}: {error}.")
    notes = [run.run_note for run in map(get_run, points) if run]
    notes += describe_guesses(comparison.first, comparison.second)
    notes += list_fabric_notes(points)
    return [*lines, *(f"Note: {note}." for note in dict.fromkeys(notes) if note)]


def build_ratio_row(points: Sequence[SweepPoint]) -> dict[str, Any]:
    """Return the second plan's speedup and efficiency over the first, with their ranges.

    The ratios are of samples per second, so they allow for a change in the batch size.
    """
    before, after = points
    assert before.measures and after.measures  # noqa: PT018 - narrows types
    speedup = after.measures.samples_per_s / before.measures.samples_per_s
    values = speedup, *speedup_range(before, after)
    factors = {"speedup": 1, "efficiency": before.measures.devices / after.measures.devices}
    return {
        f"{ratio}{end}": factor * value
        for ratio, factor in factors.items()
        for end, value in zip(("", "_low", "_high"), values, strict=True)
    }


def _format_speedup(comparison: ComparisonData, points: Sequence[SweepPoint]) -> list[str]:
    """State the speedup with its range, and whether the faster plan may be the slower one."""
    if not points or not any(difference.affects_step for difference in comparison.differences):
        return []
    speedup = build_ratio_row(points)["speedup"]
    text = f"Speedup in samples/s: {speedup:.2f}x ({speedup_range(*points).describe('.2f')})"
    best, other = points if speedup < 1 else reversed(points)
    is_close = is_too_close(best, other, *sorted((1, speedup)))
    return [f"{text}, too close to call." if is_close else f"{text}."]


def _memory_capacity(plan: Plan) -> float:
    """Return the capacity of the GPU that has the plan's peak memory [B]."""
    if has_mixed_devices(plan.cluster):
        return predict(plan, engine="analytical").memory_device.memory
    return plan.build_cluster().device.memory


def _format_summary(comparison: ComparisonData) -> str:
    """State the relative change in step time, and which plan runs out of memory."""
    before, after = comparison.before, comparison.after
    if not any(difference.affects_step for difference in comparison.differences):
        return "The plans do not differ in any key that affects the training step."
    relative_change = after.step_time_s / before.step_time_s - 1
    direction = "more" if relative_change > 0 else "less"
    summary = f"A step takes {abs(relative_change):.1%} {direction} time."
    for name, plan, metrics in (
        ("before", comparison.first, before),
        ("after", comparison.second, after),
    ):
        capacity = _memory_capacity(plan)
        if metrics.memory_peak_bytes > capacity:
            summary += (
                f" Out of memory {name} the change: GPU capacity is {format_memory(capacity)}."
            )
    if len(comparison.differences) > MAX_EXACT_CHANGES:
        summary += (
            f" Each key's contribution is averaged over {comparison.num_orders}"
            " sampled orders of applying the changes."
        )
    return summary
