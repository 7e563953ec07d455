"""The report of a scaling sweep, of one plan or several."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.limits import LIMIT_KINDS
from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.offers.offer_report import list_break_even_columns
from rehearsal.simulator.analyses.plan_lists import warn_of_other_jobs
from rehearsal.simulator.analyses.point_unknowns import LARGEST_UNKNOWN
from rehearsal.simulator.analyses.scaling import exchange_columns
from rehearsal.simulator.analyses.scaling.answers.plans import differ_in_hourly_cost
from rehearsal.simulator.analyses.scaling.differing_defaults import list_sweep_defaults
from rehearsal.simulator.analyses.scaling.point_requests import list_overrides
from rehearsal.simulator.analyses.scaling.quantities import (
    RUN_QUANTITIES,
    Quantity,
    choose_quantity,
    list_quantities,
)
from rehearsal.simulator.analyses.scaling.row_names import name_rows
from rehearsal.simulator.analyses.scaling.scaling_data import (
    ScalingData,
    build_baselines,
    get_scans,
)
from rehearsal.simulator.analyses.scaling.scaling_findings import (
    BUDGET_COLUMNS,
    iter_caveats,
    iter_legends,
    iter_memory_findings,
    list_scaling_steps,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepGrid,
    build_grid,
)
from rehearsal.simulator.analyses.scaling.sweep_findings import iter_assumed, iter_grid_findings
from rehearsal.simulator.analyses.scaling.sweep_offers import (
    list_price_findings,
    list_sweep_break_evens,
    settle_cheapest_plans,
)
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.scaling.thresholds.conditions import list_limits
from rehearsal.simulator.analyses.scaling.throughput_falls import list_fall_findings
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_step_effects
from rehearsal.simulator.output.findings.answer import RANGES_INTERRUPTED, Answer
from rehearsal.simulator.output.reporting.key_words import name_hardware
from rehearsal.simulator.output.reporting.labels import cluster_noun
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import Column, is_constant
from rehearsal.simulator.planning.network.unseen_links import is_large_gap
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    ALGORITHM,
    DRAWS,
    UNCERTAINTY,
    complete_ranges,
)
from rehearsal.simulator.prediction.sweeping.points import (
    get_chosen_value,
    get_run,
)
from rehearsal.simulator.prediction.sweeping.ratio_range import RANGE_HEADING

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# What a plan may leave open, and a sweep then chooses at each point.
_CHOICE_HEADINGS = {
    "batch.micro": "micro-batch",
    "parallelism.zero": "ZeRO",
    "parallelism.recompute": "recompute",
}
_MAX_SUBJECT_LENGTH = 60  # characters
_RUN_COLUMNS = [
    columns.DURATION,
    columns.DURATION_INTERVAL,
    columns.DURATION_BUDGET,
    columns.COST,
    columns.COST_BUDGET,
    columns.ENERGY,
    columns.GOODPUT,
]
_STEP_INTERVAL = columns.metric_column(
    None,
    f"step's {columns.INTERVAL_HEADING}",
    lambda metrics: columns.format_interval(metrics.interval_s, format_seconds),
)


def arrange_points(scalings: Sequence[ScalingData]) -> SweepGrid:
    """Return the grid of one sweep, or of the same sweep of several plans."""
    first = scalings[0]
    names = [each.name for each in scalings]
    entries = [
        ({PLAN_KEY: name, **point.settings} if names[1:] else point.settings, point)
        for name, scaling in zip(names, scalings, strict=True)
        for point in scaling.points
    ]
    groups = list(first.key_groups or zip(first.keys))
    if len(names) > 1:
        groups.insert(0, (PLAN_KEY,))
    base_plans = [scaling.plan for scaling in scalings for _ in scaling.points]
    grid = build_grid(entries, groups, CLUSTER_SIZE_KEYS, base_plans)

    def derive(position: Position, settings: Mapping[str, Any]) -> tuple[Plan, Mapping[str, Any]]:
        plan = base_plans[grid.rows[position]]
        return plan, list_overrides(plan, settings, weak=first.is_weak)

    return replace(grid, derive=derive)


def name_predicted_plans(scalings: Sequence[ScalingData]) -> dict[str, Plan]:
    """Return the plan of each point that has a prediction, by the point's name."""
    grid = arrange_points(scalings)
    points = grid.points.items()
    return {grid.describe(at): point.plan for at, point in points if point.plan and point.measures}


def build_view(
    scalings: Sequence[ScalingData], *, has_energy: bool = False, baselines: Baselines | None = None
) -> SweepView:
    """Arrange the points, and choose the quantity unless the user has."""
    first = scalings[0]
    grid = arrange_points(scalings)
    baselines = baselines or build_baselines(scalings)
    quantities = list_quantities(scalings, baselines)
    asked = first.quantity
    if not (asked or first.keys) and differ_in_hourly_cost(grid.points.values()):
        asked = "cost"
    asked = asked or next((LIMIT_KINDS[name].quantity for name in first.limits), None)
    name = asked or choose_quantity(scalings, grid, quantities)
    # A table of several keys has no room for a further column.
    if (has_energy or first.shows_energy) and len(grid.axes) > 1 and not asked:
        name = "energy" if any(map(get_run, grid.points.values())) else name
    remarks = []
    if first.is_weak:
        remarks.append("weak scaling")
    if first.engine != "event":
        remarks.append(f"{first.engine} engine")
    if name == "efficiency" and baselines.uses_one_node:
        remarks.append("relative to one node")
    # A swept model replaces the one after which an untitled plan is named.
    names = dict.fromkeys(
        each.name for each in scalings if each.plan.title or "model.name" not in each.keys
    )
    limits = list_limits(first.limits, quantities)
    scans = get_scans(scalings)
    subject = ", ".join(names)
    if not first.keys and len(subject) > _MAX_SUBJECT_LENGTH:  # the rows have the names
        subject = f"{len(names)} plans"
    if subject and not (first.plan.title or scalings[1:]):
        subject += name_hardware(first.plan.cluster, first.changed_keys)
    view = SweepView(subject, grid, quantities[name], remarks, limits, scans, baselines)
    if view.asks_how_layouts_scale():  # its conclusion names every change of the fastest kind
        return view._replace(scans=[each for each in scans if each.kind != "crossing"])
    return view


def build_scaling_report(
    scalings: Sequence[ScalingData],
    *,
    has_energy: bool = False,
    explain: bool = False,
    is_complete: bool = False,
) -> Answer:
    """Return the answer of some sweeps, with one table of all their points.

    Args:
        explain: Give each point a row with all its figures. It implies `is_complete`.
        is_complete: Also find the details that cost further predictions.
    """
    has_energy = has_energy or scalings[0].shows_energy
    is_complete = is_complete or explain
    view = build_view(scalings, has_energy=has_energy)
    if is_complete:
        complete_ranges([*view.grid.points.values()])
    elif _shows_all_ranges(view):
        complete_ranges([*view.grid.points.values()], [UNCERTAINTY, DRAWS])
    figures = _list_columns(scalings, view, has_energy=has_energy, explain=explain)
    has_rows = explain or len(view.grid.axes) < 2
    defaults = list_sweep_defaults(scalings, _CHOICE_HEADINGS if has_rows else ())
    figures += [*defaults, *list_break_even_columns(list_sweep_break_evens(scalings))]
    if has_rows:
        figures += _list_algorithm_columns(view)
    table = view.build_table(figures, [exchange_columns.BYTES_SENT], explain=explain)
    headings = {column.heading for column in table.columns}
    shown_keys = [key for key, heading in _CHOICE_HEADINGS.items() if heading in headings]
    effects = [
        each for each in list_sweep_effects(scalings) if each.assumption.key not in shown_keys
    ]
    steps = list_scaling_steps(scalings, view, is_complete=is_complete)
    if view.quantity.name == "cost" and (close_call := settle_cheapest_plans(scalings)):
        steps = [close_call, *(replace(step, is_relevant=False) for step in steps)]
    findings = [
        warn_of_other_jobs(_list_swept_plans(scalings)) if scalings[1:] else None,
        *view.list_answers(explain=is_complete),
        *iter_grid_findings(view, headings),
        *list_fall_findings(view, headings),
        *iter_memory_findings(view.grid, has_rows=has_rows),
        *iter_assumed(view, effects, defaults, headings, exchange_columns.get_algorithm_times),
        *iter_caveats(scalings, view),
        *(note for each in scalings for note in each._notes),  # noqa: SLF001 - hidden from users
        *iter_legends(view, headings, has_rows=has_rows),
        *list_price_findings(scalings),
        *steps,
    ]
    return Answer(view.title, [table], findings, partial(name_rows, view.grid))


def _list_swept_plans(scalings: Sequence[ScalingData]) -> dict[str, Plan]:
    """Return each plan with the first swept values, which may remove what sets their jobs apart."""
    plans = {each.name: plan for each in scalings if each.points and (plan := each.points[0].plan)}
    return plans if len(plans) == len(scalings) else {each.name: each.plan for each in scalings}


def _shows_all_ranges(view: SweepView) -> bool:
    """Return whether the table has the range of each efficiency, or each point's budget."""
    grid = view.grid
    if len(grid.axes) == 1:
        return bool(grid.size_axis) or any(map(get_run, grid.points.values()))
    is_efficiency = bool(grid.size_axis) and view.quantity.name == "efficiency"
    return is_efficiency or view.quantity.column in BUDGET_COLUMNS


def list_sweep_effects(scalings: Sequence[ScalingData]) -> list[RowEffect]:
    """Return the effects of the assumptions of sweeps that have finished."""
    if any(scaling.is_interrupted for scaling in scalings):
        return []
    return list_step_effects([point for scaling in scalings for point in scaling.points])


def build_bare_report(scalings: Sequence[ScalingData]) -> Answer:
    """Return the table of some sweeps without anything that needs a further prediction."""
    view = build_view(scalings)
    view = view._replace(quantity=view.quantity._replace(get_interval=lambda _: None))
    figures = _list_columns(scalings, view, has_energy=scalings[0].shows_energy, explain=False)
    ranges = {RANGE_HEADING, columns.RELATIVE_ERROR.heading, columns.BUDGET_MARGIN.heading}
    table = view.build_table([c for c in figures if c.heading not in ranges], (), explain=False)
    return Answer(view.title, [table], [RANGES_INTERRUPTED])


def _list_columns(
    scalings: Sequence[ScalingData], view: SweepView, *, has_energy: bool, explain: bool
) -> list[columns.PointColumn]:
    """Return the figures of a point's row."""
    points = [*view.grid.points.values()]
    quantities = list_quantities(scalings)
    keys = scalings[0].changed_keys
    has_run = any(map(get_run, points))
    nouns = {cluster_noun(point.plan.cluster) for point in points if point.plan}
    devices = f"{nouns.pop() if len(nouns) == 1 else 'device'}s"
    # Every row starts with its size, and with the choices that are not already swept keys.
    figures = [
        columns.PARAMETERS,
        replace(columns.DEVICES, heading=devices, is_redundant=is_constant, priority=None),
        *(_declare_choice(key) for key in _CHOICE_HEADINGS if key not in keys),
    ]
    if explain:
        totals = _RUN_COLUMNS if has_run else [_STEP_INTERVAL]
        steps = columns.list_speed_columns(points, build_baselines(scalings))
        steps += [*columns.UTILIZATION_COLUMNS, columns.MEMORY]
        exchange = exchange_columns.DISPLAYED_COLUMNS
        return [
            *figures,
            columns.DP_SIZE,
            columns.GLOBAL_BATCH,
            *steps,
            *totals,
            *exchange,
            LARGEST_UNKNOWN,
        ]

    # A sweep over sizes shows throughput and efficiency. At one size, the speedup says as much.
    has_sizes = len({point.devices for point in points} - {None}) > 1
    names = ["step_time"]
    if has_sizes or view.quantity.name == "throughput":
        names.append("throughput")
    names += ["efficiency" if has_sizes else "speedup", "communication", "memory"]
    if has_run:
        names += [name for name in RUN_QUANTITIES if has_energy or name != "energy"]
    figures += [replace(quantities[name].column, role="figure", is_optional=True) for name in names]
    # The table adds the column of a budget that is the answer.
    if has_run and view.quantity.column not in BUDGET_COLUMNS:
        index = [figure.heading for figure in figures].index("cost") + 1
        figures.insert(index, columns.BUDGET_MARGIN)
    limited = (limit.quantity.column for limit in view.limits)
    figures += [column for column in limited if column in BUDGET_COLUMNS]
    if has_sizes:
        index = [figure.heading for figure in figures].index("efficiency") + 1
        figures.insert(index, _declare_range(quantities["efficiency"]))
    if any(point.status == "out_of_memory" for point in points):
        # The peak explains an OOM row, so this column stays even if the table is too wide.
        figures.append(replace(columns.MEMORY, role="answer", priority=None))
    figures += [*columns.WAITING_SHARES, columns.RELATIVE_ERROR]
    if not has_sizes:
        has_schemes = "synchronization.scheme" in keys
        sent = exchange_columns.BYTES_OF_SCHEMES if has_schemes else exchange_columns.BYTES_SENT
        figures += [sent, exchange_columns.ALGORITHM]
    return figures


def _list_algorithm_columns(view: SweepView) -> list[columns.PointColumn]:
    """Return the time with custom algorithms, if they gain much at some point."""
    points = [point for point in view.grid.points.values() if point.measures]
    complete_ranges(points, [ALGORITHM])
    if not any(is_large_gap(point.measures.algorithm_ratio) for point in points):
        return []
    return [replace(exchange_columns.CUSTOM_TIME, priority=15)]


def _declare_range(ratio: Quantity) -> columns.PointColumn:
    def format_range(ends: Range) -> str:
        return columns.format_interval(ends, ratio.column.format) if ends.low < ends.high else ""

    return Column(None, RANGE_HEADING, ratio.get_interval, format_range, is_optional=True)


def _declare_choice(key: str) -> columns.PointColumn:
    return Column(
        None,
        _CHOICE_HEADINGS[key],
        lambda point: get_chosen_value(point, key),
        is_redundant=is_constant,
        priority=14,
    )


def draw_scalings(scalings: Sequence[ScalingData]) -> Figure:
    """Plot what the report shows, and the cost beside a duration that the user did not ask for."""
    view = build_view(scalings)
    quantities = list_quantities(scalings)
    cost = quantities["cost"]
    if view.grid.compares_plans:
        has_run = any(map(get_run, view.grid.points.values()))
        names = ("duration", "cost") if has_run else ("step_time", "memory")
        return view.draw_ranges([quantities[name] for name in names])
    is_duration = view.quantity.name == "duration" and not (scalings[0].quantity or view.limits)
    shows_cost = is_duration and any(map(cost.get, view.grid.points.values()))
    return view.draw([cost] if shows_cost else [])
