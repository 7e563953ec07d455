"""The report of a comparison of two plans."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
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
    format_step_warning,
    wrap_command,
)
from rehearsal.simulator.analyses.point_columns import (
    DURATION_INTERVAL,
    FITS,
    RELATIVE_ERROR,
    RESCALED_STEP,
    list_retry_warnings,
)
from rehearsal.simulator.analyses.ratio_range import is_too_close, list_fabric_notes, speedup_range
from rehearsal.simulator.analyses.run_summary import (
    describe_run,
)
from rehearsal.simulator.analyses.scaling.scaling_summary import COMPONENT_NAMES
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import format_change
from rehearsal.simulator.output.reporting.table_formatting import (
    format_seconds,
)
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Item, Table, build_row
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.planning.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.run_cost import RunCost
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS, PHASE_PARAMETERS
from rehearsal.simulator.prediction.rollout.record import Phases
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
    Column(
        None, "mainly", partial(_name_largest_component, of_time=True), priority=4, is_text=True
    ),
    Column(None, "memory", attrgetter("memory_peak_bytes"), format_memory),
    Column(
        None, "mainly", partial(_name_largest_component, of_time=False), priority=2, is_text=True
    ),
]
_PHASE_COLUMNS: list[Column[Phases]] = [
    Column(None, PHASE_LABELS[phase], attrgetter(f"{phase}_s"), format_seconds, priority=5)
    for phase in PHASE_PARAMETERS
]


def _list_run_columns(comparison: ComparisonData) -> list[Column[RunCost | RunTotals]]:
    has_prices = all(cost.money is not None for cost in comparison.costs or ())

    def get_cost(run: RunCost | RunTotals) -> float | None:
        # A change in cost is known only if both runs have a price.
        return run.money if has_prices or isinstance(run, RunCost) else None

    return [
        Column("duration_s", "duration", attrgetter("time_s"), format_duration),
        Column("cost_usd", "cost", get_cost, format_dollars),
        Column(
            None,
            "energy",
            attrgetter("energy_j"),
            lambda energy: format_quantity(energy, "J"),
            priority=3,
        ),
        Column("goodput", "goodput", attrgetter("goodput"), "{:.1%}".format, priority=1),
    ]


def build_run_row(comparison: ComparisonData, difference: Difference) -> dict[str, Any]:
    """Return a key's contributions to the run, under the names that `scale` and `search` use."""
    return build_row(_list_run_columns(comparison), difference.run) if difference.run else {}


def build_comparison_report(
    comparison: ComparisonData, points: Sequence[SweepPoint]
) -> TableReport:
    """Return the conclusion and each key's effect; `points` are the two plans' predictions."""
    notes = [run.run_note for run in map(get_run, points) if run]
    notes += describe_guesses(comparison.first, comparison.second)
    notes += list_fabric_notes(points)
    return TableReport(
        title="",
        conclusion=[*_format_conclusion(comparison, points), *list_retry_warnings(points)],
        notes=wrap_command(comparison.learn_command),
        table=_build_table(comparison).fit(REPORT_WIDTH),
        details=[f"Note: {note}." for note in dict.fromkeys(notes) if note],
    )


def rank_differences(comparison: ComparisonData) -> list[Difference]:
    """Return the differences that can matter, the largest change in cost or else in time first."""
    return sorted(
        (diff for diff in comparison.differences if diff.affects_step or comparison.costs),
        key=lambda diff: (
            -abs(diff.run.money if diff.run else 0),
            -abs(diff.contribution.step_time_s),
        ),
    )


def label_difference(difference: Difference) -> str:
    """Return one line for each changed value, such as `tensor 8 -> 4`."""
    return "\n  and ".join(
        line for key, pair in difference.values.items() for line in _list_changes(key, *pair)
    )


def _list_changes(key: str, before: Any, after: Any) -> list[str]:
    """Describe a change of a key or, for a table, of the keys in it."""
    if not (isinstance(before, Mapping) and isinstance(after, Mapping)):
        return [format_change(key, (before, after))]
    return [
        line
        for name in {**before, **after}
        if before.get(name) != after.get(name)
        for line in _list_changes(f"{key}.{name}", before.get(name), after.get(name))
    ]


def _build_table(comparison: ComparisonData) -> Table:
    """Return the first plan's totals, a row per changed key, and the second plan's totals."""
    differences = rank_differences(comparison)
    if not differences:
        return Table([])
    labels = ["before", *map(label_difference, differences), "after"]
    table = Table.build([Column(None, "", str, role="label", is_text=True)], labels)
    if any(difference.affects_step for difference in differences):
        steps = [difference.contribution for difference in differences]
        table |= _build_changes(_STEP_COLUMNS, (comparison.before, comparison.after), steps)
    if comparison.phases:
        phases = [difference.phases for difference in differences if difference.phases]
        table |= _build_changes(_PHASE_COLUMNS, comparison.phases, phases)
    if comparison.costs:
        runs = [difference.run for difference in differences if difference.run]
        table |= _build_changes(_list_run_columns(comparison), comparison.costs, runs)
    return table


def _build_changes(
    columns: Sequence[Column[Item]], totals: tuple[Item, Item], changes: Sequence[Item]
) -> Table:
    """Return signed changes between two totals; a column that nothing changes becomes a note."""
    table, constants = Table([]), []
    for column in columns:
        before, after = (_format_total(column, total) for total in totals)
        cells = [_format_contribution(column, change) for change in changes]
        if before != after or set(cells) - {"", "0", "unknown"} or column is columns[0]:
            shown: Column[str] = Column(
                None, column.heading, str, priority=column.priority, is_text=column.is_text
            )
            table |= Table.build([shown], [before, *cells, after])
        elif before:
            constants.append(f"{column.heading} = {before}")
    return replace(table, notes=[f"In both plans: {', '.join(constants)}."] if constants else [])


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
        if time := RESCALED_STEP.format_cell(point, dash=""):
            lines.append(f"The step {name}, rescaled by a measured run's unexplained miss: {time}.")
        if error := RELATIVE_ERROR.format_cell(point, dash=""):
            lines.append(f"Standard error of the step time {name}: {error}.")
    return lines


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
    if relative_change > 1:
        summary = f"A step takes {1 + relative_change:.1f}x as long."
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
