"""The report of a comparison of two plans."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.comparing.comparison_data import (
    ComparisonData,
    Difference,
    RunTotals,
    StepMetrics,
    find_winning_scheme,
)
from rehearsal.simulator.analyses.learn_command import format_step_warning
from rehearsal.simulator.analyses.order_confidence import (
    describe_coin_toss,
    describe_tcp_lead,
    is_probably_faster,
)
from rehearsal.simulator.analyses.point_columns import (
    RESCALED_STEP,
    describe_row_budget,
    format_budget,
    format_run_notes,
    list_retry_warnings,
)
from rehearsal.simulator.analyses.point_unknowns import list_measurement_notes
from rehearsal.simulator.analyses.row_differences import describe_nic_counts
from rehearsal.simulator.analyses.table_assumptions import describe_effects, list_balance_effects
from rehearsal.simulator.analyses.worker_caveats import describe_imbalance, describe_start
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_notes
from rehearsal.simulator.output.reporting.guess_notes import (
    describe_guesses,
    list_guess_notes,
)
from rehearsal.simulator.output.reporting.kernel_notes import format_kernel_notes
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    format_change,
    plan_name,
    pluralize,
)
from rehearsal.simulator.output.reporting.run_budget import format_totals
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.reporting.update_only import list_update_notes
from rehearsal.simulator.output.table import Column, Item, Table, build_row
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    format_ratio,
    format_uncertainty,
    list_coverage_notes,
    speedup_range,
)
from rehearsal.simulator.prediction.training_run.run_cost import RunCost
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.units import (
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_format_energy = partial(format_quantity, unit="J")


def _name_largest_component(metrics: StepMetrics) -> str:
    name = max(COMPONENT_LABELS, key=lambda name: abs(getattr(metrics, name)))
    return COMPONENT_LABELS[name] if getattr(metrics, name) else ""


# Each column describes a plan's total as well as a key's contribution to its change.
_STEP_COLUMNS: list[Column[StepMetrics]] = [
    Column(None, "step", attrgetter("step_time_s"), format_seconds),
    Column(None, "mainly", _name_largest_component, priority=4, is_text=True),
    Column(None, "memory", attrgetter("memory_peak_bytes"), format_memory),
]
_PHASE_COLUMNS: list[Column[Phases]] = [
    Column(None, PHASE_LABELS[phase], attrgetter(f"{phase}_s"), format_seconds, priority=5)
    for phase in PHASE_PARAMETERS
]


def _list_run_columns(
    comparison: ComparisonData, *, explain: bool = False
) -> list[Column[RunCost | RunTotals]]:
    has_prices = all(cost.money is not None for cost in comparison.costs or ())

    def get_cost(run: RunCost | RunTotals) -> float | None:
        # A change in cost is known only if both runs have a price.
        return run.money if has_prices or isinstance(run, RunCost) else None

    return [
        Column("duration_s", "duration", attrgetter("time_s"), format_duration),
        Column("cost_usd", "cost", get_cost, format_dollars),
        Column("energy_j", "energy" if explain else None, attrgetter("energy_j"), _format_energy),
        Column("goodput", "goodput" if explain else None, attrgetter("goodput"), "{:.1%}".format),
    ]


def build_run_row(comparison: ComparisonData, difference: Difference) -> dict[str, Any]:
    """Return a key's contributions to the run, under the names that `scale` and `search` use."""
    return build_row(_list_run_columns(comparison), difference.run) if difference.run else {}


def build_comparison_report(
    comparison: ComparisonData, points: Sequence[SweepPoint], *, explain: bool = False
) -> TableReport:
    """Return the conclusion and each key's effect; `points` are the two plans' predictions."""
    table = _build_table(comparison, explain=explain)
    balance = describe_effects(list_balance_effects(points), (), lambda _: "The plan with RoCE")
    conclusion = _conclude(comparison, points)
    if caveat := describe_tcp_lead(({}, point) for point in points):
        conclusion.append(caveat)
    return TableReport(
        title=format_comparison_title(comparison),
        conclusion=conclusion,
        table=table if explain else table.fit(REPORT_WIDTH),
        notes=[
            *filter(None, _list_notes(comparison, points)),
            *list_measurement_notes(points, explain=explain),
            *list_coverage_notes(points),
        ],
        assumed=[*balance, *list_guess_notes(comparison.first, comparison.second)],
        details=_list_details(comparison, points) if explain else (),
        commands=[comparison.learn_command] if explain and comparison.learn_command else (),
    )


def format_comparison_title(comparison: ComparisonData) -> str:
    """Name the plans that are compared."""
    first, second = plan_name(comparison.first), plan_name(comparison.second)
    return f"{first}: the effect of each change" if first == second else f"From {first} to {second}"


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


def _build_table(comparison: ComparisonData, *, explain: bool) -> Table:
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
        table |= _build_changes(
            _list_run_columns(comparison, explain=explain), comparison.costs, runs
        )
    return table


def _build_changes(
    columns: Sequence[Column[Item]], totals: tuple[Item, Item], changes: Sequence[Item]
) -> Table:
    """Return signed changes between two totals, without the columns that nothing changes."""
    table = Table([])
    for column in columns:
        before, after = (_format_total(column, total) for total in totals)
        cells = [_format_contribution(column, change) for change in changes]
        if before != after or set(cells) - {"", "0", "unknown"} or column is columns[0]:
            shown: Column[str] = Column(
                None, column.heading, str, priority=column.priority, is_text=column.is_text
            )
            table |= Table.build([shown], [before, *cells, after])
    return table


def _format_total(column: Column[Item], total: Item) -> str:
    """Format an amount; a column of words only describes changes."""
    return "" if isinstance(column.get(total), str) else column.format_cell(total, "unknown")


def _format_contribution(column: Column[Item], change: Item) -> str:
    if isinstance(value := column.get(change), int | float):
        return format_signed(value, column.format)
    return column.format_cell(change, "unknown")


def format_signed(change: float, format_value: Callable[[float], str]) -> str:
    """Format a change with its sign, or as `0`."""
    text = format_value(abs(change))
    return f"{'-' if change < 0 else '+'}{text}" if change and text != "0.0%" else "0"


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


def _conclude(comparison: ComparisonData, points: Sequence[SweepPoint]) -> list[str]:
    differences = rank_differences(comparison)
    if not differences:
        return ["The plans do not differ in any key that affects the prediction."]
    before = format_seconds(comparison.before.step_time_s)
    after = format_seconds(comparison.after.step_time_s)
    step = f"The step stays at {before}."
    if before != after or comparison.first.batch.global_ != comparison.second.batch.global_:
        ratio = build_ratio_row(points)
        speedup = format_ratio(ratio["speedup"])
        low = format_ratio(ratio["speedup_low"])
        high = format_ratio(ratio["speedup_high"])
        step = (
            f"The step goes from {before} to {after}, which gives {speedup} times the samples/s"
            f"{format_uncertainty(low, high)}{_describe_order(*points)}."
        )
    if comparison.costs:
        old, new = (format_totals(cost.time_s, cost.money) for cost in comparison.costs)
        return [step, f"The run goes from {old} to {new}."] if old != new else [step]
    if before == after or len(differences) == 1:
        return [step]
    keys = join_names(map(shortest_name, differences[0].values), "and")
    return [step, f"The change of {keys} has the largest effect."]


def _describe_order(before: SweepPoint, after: SweepPoint) -> str:
    if is_probably_faster(after, before):
        return ", so it is probably faster"
    return ", so it is probably slower" if is_probably_faster(before, after) else ""


def _list_notes(comparison: ComparisonData, points: Sequence[SweepPoint]) -> list[str]:
    notes = list_fit_notes(comparison.first, comparison.second)
    notes += list_update_notes(comparison.first, comparison.second)
    notes += format_kernel_notes(comparison.first, comparison.second)
    for name, point in zip(("Before", "After"), points, strict=False):
        if point.status == "cannot_launch":
            notes.append(f"{name} the change, the job cannot launch: {point.reason}.")
        elif (metrics := point.measures) and metrics.memory_verdict != "yes":
            verdict = "close to OOM" if metrics.fits else "out of memory"
            peak = metrics.memory_peak_bytes
            capacity = metrics.memory_capacity_bytes
            usage = f"{format_memory(peak)} of {format_memory(capacity)}"
            if metrics.loading_oom_bytes:
                verdict += " while it loads"
            notes.append(f"{name} the change, the job is {verdict}, with {usage}.")
        if time := RESCALED_STEP.format_cell(point, dash=""):
            notes.append(f"{name} the change, a step takes {time} if the measured miss recurs.")
    plans = dict(zip(("the first plan", "the second plan"), points, strict=True))
    notes += [describe_imbalance(plans), describe_start(plans)]
    clusters = (comparison.first.cluster, comparison.second.cluster)
    notes.append(describe_nic_counts(zip(plans, clusters, strict=True)))
    notes += [describe_coin_toss(point, plans) for point in points]
    if (winner := find_winning_scheme(comparison)) and (warning := format_step_warning(winner)):
        notes.append(warning)
    if comparison.costs:
        notes += _describe_budgets(*points)
    return [
        *notes,
        *format_run_notes(points),
    ]


def _describe_budgets(before: SweepPoint, after: SweepPoint) -> list[str]:
    note = describe_row_budget(after, "After the change")
    if (old := format_budget(before)) != format_budget(after):
        note += f" Before it, the budget is {old}."
    return [note]


def _list_details(comparison: ComparisonData, points: Sequence[SweepPoint]) -> list[str]:
    lines = [f"Each effect is a mean over {pluralize(comparison.num_orders, 'order')} of changes."]
    notes = [*describe_guesses(comparison.first, comparison.second)]
    return [*lines, *list_retry_warnings(points), *(f"Note: {note}." for note in notes)]
