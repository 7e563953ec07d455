"""The answer of a comparison of two plans."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.comparing.comparison_data import (
    ComparisonData,
    Difference,
    RunTotals,
    StepMetrics,
    find_winning_scheme,
)
from rehearsal.simulator.analyses.learn_command import list_step_warnings
from rehearsal.simulator.analyses.order_confidence import (
    advise_on_schemes,
    is_probably_faster,
    warn_of_tcp_lead,
)
from rehearsal.simulator.analyses.plan_lists import warn_of_other_jobs
from rehearsal.simulator.analyses.point_columns import (
    build_budget_finding,
    list_run_findings,
    warn_of_retries,
)
from rehearsal.simulator.analyses.point_unknowns import (
    list_measurement_findings,
)
from rehearsal.simulator.analyses.row_differences import compare_nic_counts
from rehearsal.simulator.analyses.table_assumptions import (
    list_balance_effects,
    list_effect_findings,
)
from rehearsal.simulator.analyses.worker_caveats import (
    warn_of_imbalance,
    warn_of_start,
)
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.labels import (
    COMPONENT_LABELS,
    MEMORY_LABELS,
    format_change,
    plan_name,
    pluralize,
)
from rehearsal.simulator.output.reporting.run_budget import format_totals
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Item, Table, build_row
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    format_ratio,
    format_uncertainty,
    speedup_range,
    warn_of_coverage,
)
from rehearsal.simulator.prediction.training_run.run_cost import RunCost
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.units import (
    Ratio,
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_format_energy = partial(format_quantity, unit="J")
_SIDES = ("before", "after")
_MIN_LEAD: Ratio = 1.1  # of one key's effect over another's
_EFFECT_FORMATS: dict[str, tuple[Callable[[float], str], str]] = {
    "cost_usd": (format_dollars, ""),
    "step_time_s": (format_seconds, " per step"),
    "duration_s": (format_duration, ""),
}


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


def _has_prices(comparison: ComparisonData) -> bool:
    return all(cost.money is not None for cost in comparison.costs or ())


def _list_run_columns(
    comparison: ComparisonData, *, explain: bool = False
) -> list[Column[RunCost | RunTotals]]:
    has_prices = _has_prices(comparison)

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
) -> Answer:
    """Return the change and each key's effect; `points` are the two plans' predictions."""
    table = build_change_table(comparison, _SIDES, explain=explain)
    # These findings concern the two plans, whereas the result's rows are the keys.
    of_plans = merge_findings(filter(None, _iter_plan_findings(comparison, points)), _name_sides)
    findings = [
        *_warn_of_jobs(comparison),
        *_iter_conclusion(comparison, points),
        *(replace(finding, rows=()) for finding in of_plans),
    ]
    if not any(finding.kind == "next step" and finding.is_relevant for finding in findings):
        findings.append(Finding("next step", "time both plans", command="simulate validate"))
    tables = [table if explain else table.fit(REPORT_WIDTH)]
    return Answer(format_comparison_title(comparison), tables, findings)


def _warn_of_jobs(comparison: ComparisonData) -> list[Finding]:
    """Say if two plans train different jobs, unless overrides made one from the other."""
    plans = dict(zip(comparison._names, (comparison.first, comparison.second), strict=False))  # noqa: SLF001 - hidden from users
    warning = warn_of_other_jobs(plans) if plans else None
    return [warning] if warning else []


def _name_sides(sides: Sequence[int]) -> str:
    return f"{' and '.join(_SIDES[side] for side in sorted(sides))} the change"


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


def build_change_table(comparison: ComparisonData, names: Sequence[str], *, explain: bool) -> Table:
    """Return the totals of two named plans, with a row per changed key between them."""
    differences = rank_differences(comparison)
    if not differences:
        return Table([])
    labels = [names[0], *map(label_difference, differences), names[1]]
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


def _iter_conclusion(comparison: ComparisonData, points: Sequence[SweepPoint]) -> Iterator[Finding]:
    """Yield what changes, and why."""
    differences = rank_differences(comparison)
    if not differences:
        yield Finding("verdict", "the plans do not differ in any key that affects the prediction")
        yield Finding("next step", "change a key", command="--set KEY=VALUE")
        return
    yield _build_step_finding(comparison, points)
    if comparison.costs:
        old, new = (format_totals(cost.time_s, cost.money) for cost in comparison.costs)
        if old != new:
            yield Finding(
                "change",
                f"the run goes from {old} to {new}",
                figures=_list_totals(comparison.costs),
            )
    if reason := _find_reason(comparison):
        yield reason
    if differences[1:] or reason is None:
        yield _name_largest_effect(comparison)
    text = f"each effect is a mean over {pluralize(comparison.num_orders, 'order')} of changes"
    yield Finding("legend", text, is_relevant=False)


def _build_step_finding(comparison: ComparisonData, points: Sequence[SweepPoint]) -> Finding:
    times = comparison.before.step_time_s, comparison.after.step_time_s
    figures = _name_pair("step_time_s", *times)
    before, after = map(format_seconds, times)
    if before == after and comparison.first.batch.global_ == comparison.second.batch.global_:
        return Finding("change", f"the step stays at {before}", figures=figures)
    words, speedups = describe_speedup(points)
    text = f"the step goes from {before} to {after}, which gives {words}"
    return Finding("change", text, figures=figures | speedups)


def describe_speedup(points: Sequence[SweepPoint]) -> tuple[str, dict[str, float]]:
    """Return the second plan's speed relative to the first in words, and the stated figures."""
    ratios = build_ratio_row(points)
    figures = {name: ratios[name] for name in ("speedup", "speedup_low", "speedup_high")}
    speedup, low, high = map(format_ratio, figures.values())
    ends = format_uncertainty(low, high)
    return f"{speedup} times the samples/s{ends}{_describe_order(*points)}", figures


def _name_pair(name: str, before: float, after: float) -> dict[str, float]:
    return {f"before_{name}": before, f"after_{name}": after}


def _list_totals(costs: tuple[RunCost, RunCost]) -> dict[str, float]:
    figures = {}
    for side, cost in zip(_SIDES, costs, strict=True):
        figures[f"{side}_duration_s"] = cost.time_s
        if cost.money is not None:
            figures[f"{side}_cost_usd"] = cost.money
    return figures


def _find_reason(comparison: ComparisonData) -> Finding | None:
    """Name the component of the step, or else of the memory, that changes most; if any does."""
    before = comparison.before
    after = comparison.after
    sign = after.step_time_s - before.step_time_s
    labels = COMPONENT_LABELS
    format_value: Callable[[float], str] = format_seconds
    if format_seconds(before.step_time_s) == format_seconds(after.step_time_s):
        sign = after.memory_peak_bytes - before.memory_peak_bytes
        labels = {k: f"the memory for {v}" for k, v in MEMORY_LABELS.items() if hasattr(before, k)}
        format_value = format_memory
    name = max(labels, key=lambda name: sign * (getattr(after, name) - getattr(before, name)))
    values = getattr(before, name), getattr(after, name)
    old, new = map(format_value, values)
    if old == new:
        return None
    text = f"{labels[name]} goes from {old} to {new}"
    return Finding("reason", text, figures=_name_pair(name, *values))


class LargestEffect(NamedTuple):
    """The difference that changes a figure most.

    Fields:
        figure: Its name in a result's rows.
        leading: The differences that about tie for that, with the `largest`.
    """

    figure: str
    value: float
    largest: Difference
    leading: Sequence[Difference]

    def format(self) -> str:
        """Format the change, such as `+1.20 s per step`."""
        format_value, unit = _EFFECT_FORMATS[self.figure]
        return format_signed(self.value, format_value) + unit


def find_largest_effect(comparison: ComparisonData) -> LargestEffect | None:
    """Return what changes the cost most, or else the time; None if nothing changes either."""
    differences = rank_differences(comparison)
    names = ["cost_usd"] if _has_prices(comparison) else []
    names += ["step_time_s", "duration_s"]
    rows = [each.contribution.to_json() | build_run_row(comparison, each) for each in differences]
    name = next((name for name in names if any(row.get(name) for row in rows)), None)
    if name is None:
        return None
    effects = [(row[name], each) for row, each in zip(rows, differences, strict=True)]
    value, largest = max(effects, key=lambda effect: abs(effect[0]))
    leading = [each for size, each in effects if _MIN_LEAD * abs(size) > abs(value)]
    return LargestEffect(name, value, largest, leading)


def _name_largest_effect(comparison: ComparisonData) -> Finding:
    """Name the key with the largest effect, or all that about tie for that."""
    if (effect := find_largest_effect(comparison)) is None:
        return Finding("reason", "no key changes the time")
    keys = [key for difference in effect.leading for key in difference.values]
    subject = join_names(map(shortest_name, keys), "and")
    text = f"the change of {subject} has the largest effect: {effect.format()}"
    if effect.leading[1:]:
        format_value, unit = _EFFECT_FORMATS[effect.figure]
        size = format_value(abs(effect.value))
        text = f"the changes of {subject} matter about equally: up to {size}{unit}"
    indices = tuple(map(comparison.differences.index, effect.leading))
    return Finding("reason", text, key=keys[0], rows=indices, figures={effect.figure: effect.value})


def _describe_order(before: SweepPoint, after: SweepPoint) -> str:
    if is_probably_faster(after, before):
        return ", so it is probably faster"
    return ", so it is probably slower" if is_probably_faster(before, after) else ""


def _iter_plan_findings(
    comparison: ComparisonData, points: Sequence[SweepPoint]
) -> Iterator[Finding | None]:
    """Yield the verdicts, caveats and next steps of the two plans; their rows are 0 and 1."""
    sides = dict(enumerate(points))
    yield from list_shared_findings(comparison.first, comparison.second)
    for side, point in sides.items():
        yield _judge_plan(side, point)
        yield advise_on_schemes(side, sides)
    if not points[1].is_feasible:
        origin = comparison._origins[1]  # noqa: SLF001 - hidden from users
        words = ["simulate search", shlex.quote(origin.path), format_set_options(origin.overrides)]
        yield Finding("next step", "find a layout that runs", command=" ".join(filter(None, words)))
    yield warn_of_tcp_lead(({}, point) for point in points)
    yield warn_of_imbalance(sides)
    yield warn_of_start(sides)
    if retries := warn_of_retries(sides):
        yield replace(retries, is_relevant=False)  # a verdict on the memory is on the screen
    clusters = (comparison.first.cluster, comparison.second.cluster)
    yield compare_nic_counts(zip(("the first plan", "the second plan"), clusters, strict=True))
    yield from list_effect_findings(list_balance_effects(points), (), sides)
    if winner := find_winning_scheme(comparison):
        yield from list_step_warnings(winner, comparison.learn_command)
    if comparison.costs:
        yield from (build_budget_finding(point, side) for side, point in sides.items())
    yield from list_run_findings(points)
    yield warn_of_coverage(points)
    yield from list_measurement_findings(points, explain=True)


def _judge_plan(side: int, point: SweepPoint) -> Finding | None:
    """Return the verdict on a plan, unless it fits safely."""
    subject = f"{_name_sides([side])}, the job"
    if point.status == "cannot_launch":
        return Finding("verdict", f"{subject} cannot launch: {point.reason}")
    metrics = point.measures
    if metrics is None or metrics.memory_verdict == "yes":
        return None
    verdict = "close to OOM" if metrics.fits else "out of memory"
    if metrics.loading_oom_bytes:
        verdict += " while it loads"
    peak = metrics.memory_peak_bytes
    capacity = metrics.memory_capacity_bytes
    text = f"{subject} is {verdict}, with {format_memory(peak)} of {format_memory(capacity)}"
    figures = {f"{_SIDES[side]}_memory_peak_bytes": peak, "memory_capacity_bytes": capacity}
    return Finding("verdict", text, figures=figures)
