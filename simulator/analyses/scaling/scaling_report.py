"""The report of a scaling sweep, of one plan or several."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.learn_command import format_step_warning
from rehearsal.simulator.analyses.limits import LIMIT_KINDS
from rehearsal.simulator.analyses.named_variants import PLAN_KEY, expand_variant
from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.point_unknowns import LARGEST_UNKNOWN, list_measurement_notes
from rehearsal.simulator.analyses.row_differences import describe_plan_differences
from rehearsal.simulator.analyses.scaling import exchange_columns
from rehearsal.simulator.analyses.scaling.baseline_names import describe_baselines
from rehearsal.simulator.analyses.scaling.conclusion import find_best
from rehearsal.simulator.analyses.scaling.differing_defaults import list_sweep_defaults
from rehearsal.simulator.analyses.scaling.grid_table import CLOSE_MARK, is_close_to_oom
from rehearsal.simulator.analyses.scaling.quantities import (
    RUN_QUANTITIES,
    Quantity,
    choose_quantity,
    list_quantities,
)
from rehearsal.simulator.analyses.scaling.scaling_data import (
    ScalingData,
    build_baselines,
    get_scans,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import MIN_SPEEDUP_PER_DOUBLING
from rehearsal.simulator.analyses.scaling.sweep_axes import (
    Position,
    SweepGrid,
    build_grid,
)
from rehearsal.simulator.analyses.scaling.sweep_view import (
    INTERRUPTED,
    SweepView,
    describe_problems,
    number_duplicates,
)
from rehearsal.simulator.analyses.scaling.thresholds.conditions import list_limits
from rehearsal.simulator.analyses.scaling.thresholds.record import MIN_NETWORK_GAIN
from rehearsal.simulator.analyses.scaling.thresholds.wording import (
    KNEE_HEADING,
    describe_hidden_columns,
    describe_skipped,
)
from rehearsal.simulator.analyses.table_assumptions import Effect, list_step_effects
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.memory.quantized_loading import HOST_LOADING_KEY
from rehearsal.simulator.output.reporting.calibration_notes import list_fit_notes
from rehearsal.simulator.output.reporting.default_notes import launch_warnings, node_size_warnings
from rehearsal.simulator.output.reporting.guess_notes import list_guess_notes
from rehearsal.simulator.output.reporting.kernel_notes import format_kernel_notes
from rehearsal.simulator.output.reporting.key_words import name_hardware
from rehearsal.simulator.output.reporting.labels import cluster_noun, plan_name
from rehearsal.simulator.output.reporting.oom_advice import format_oom_hint
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.update_only import list_update_notes
from rehearsal.simulator.output.table import Column, is_constant
from rehearsal.simulator.output.table_report import RANGES_INTERRUPTED, TableReport
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.network.unseen_links import is_large_gap
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, find_kind, list_dropped_options
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS, GPUS_KEY
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.draw_range import (
    choose_cluster_draws,
    describe_draws,
)
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.mixed_options import predict_balanced
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    ALGORITHM,
    DRAWS,
    UNCERTAINTY,
    complete_ranges,
)
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    get_chosen_value,
    get_run,
    with_work_split,
)
from rehearsal.simulator.prediction.sweeping.ratio_range import RANGE_HEADING, list_coverage_notes
from rehearsal.units import Ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MIN_NOTED_GAIN: Ratio = 1.1
# What a plan may leave open, and a sweep then chooses at each point.
_CHOICE_HEADINGS = {
    "batch.micro": "micro-batch",
    "parallelism.zero": "ZeRO",
    "parallelism.recompute": "recompute",
}
_RUN_COLUMNS = [
    columns.DURATION,
    columns.DURATION_INTERVAL,
    columns.DURATION_BUDGET,
    columns.COST,
    columns.COST_BUDGET,
    columns.ENERGY,
    columns.GOODPUT,
]
_BUDGET_COLUMNS = (columns.DURATION_BUDGET, columns.COST_BUDGET)
_STEP_INTERVAL = columns.metric_column(
    None,
    f"step's {columns.INTERVAL_HEADING}",
    lambda metrics: columns.format_interval(metrics.interval_s, format_seconds),
)
_LOADING_PROBLEM = f"loading the quantized model is OOM; see {HOST_LOADING_KEY}"


def arrange_points(scalings: Sequence[ScalingData]) -> SweepGrid:
    """Return the grid of one sweep, or of the same sweep of several plans."""
    first = scalings[0]
    names = number_duplicates([plan_name(each.plan) for each in scalings])
    entries = [
        ({PLAN_KEY: name, **point.settings} if names[1:] else point.settings, point)
        for name, scaling in zip(names, scalings, strict=True)
        for point in scaling.points
    ]
    groups = list(first.key_groups or zip(first.keys))
    if len(names) > 1:
        groups.insert(0, (PLAN_KEY,))
    base_plans = [scaling.plan for scaling in scalings for _ in scaling.points]
    return build_grid(entries, groups, CLUSTER_SIZE_KEYS, base_plans)


def build_view(
    scalings: Sequence[ScalingData], *, has_energy: bool = False, baselines: Baselines | None = None
) -> SweepView:
    """Arrange the points, and choose the quantity unless the user has."""
    first = scalings[0]
    grid = arrange_points(scalings)
    baselines = baselines or build_baselines(scalings)
    quantities = list_quantities(scalings, baselines)
    asked = first.quantity or next((LIMIT_KINDS[name].quantity for name in first.limits), None)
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
        plan_name(each.plan)
        for each in scalings
        if each.plan.title or "model.name" not in each.keys
    )
    limits = list_limits(first.limits, quantities)
    scans = get_scans(scalings)
    subject = ", ".join(names)
    if subject and not (first.plan.title or scalings[1:]):
        subject += name_hardware(first.plan.cluster, first.changed_keys)
    view = SweepView(subject, grid, quantities[name], remarks, limits, scans, baselines)
    if view.asks_how_layouts_scale():  # its conclusion names every change of the fastest kind
        return view._replace(scans=[each for each in scans if each.kind != "crossing"])
    return view


def build_scaling_report(
    scalings: Sequence[ScalingData], *, has_energy: bool = False, explain: bool = False
) -> TableReport:
    """Return the conclusion of some sweeps, and one table of all their points."""
    has_energy = has_energy or scalings[0].shows_energy
    view = build_view(scalings, has_energy=has_energy)
    if explain:
        complete_ranges([*view.grid.points.values()])
    elif _shows_all_ranges(view):
        complete_ranges([*view.grid.points.values()], [UNCERTAINTY, DRAWS])
    figures = _list_columns(scalings, view, has_energy=has_energy, explain=explain)
    has_rows = explain or len(view.grid.axes) < 2
    defaults = list_sweep_defaults(scalings, _CHOICE_HEADINGS if has_rows else ())
    figures += defaults
    if has_rows:
        figures += _list_algorithm_columns(view)
    table = view.build_table(figures, [exchange_columns.BYTES_SENT], explain=explain)
    caveats = describe_hidden_columns(view.grid, view.scans, [c.heading for c in table.columns])
    headings = {column.heading for column in table.columns}
    notes = [*_iter_legends(view, headings, has_rows=has_rows)]
    notes += _iter_notes(scalings, view, caveats, explain=explain)
    shown_keys = [key for key, heading in _CHOICE_HEADINGS.items() if heading in headings]
    effects = [
        each for each in list_sweep_effects(scalings) if each.assumption.key not in shown_keys
    ]
    get_times = exchange_columns.get_algorithm_times
    assumed = view.describe_assumptions(effects, defaults, table, get_times, explain=explain)
    feasible = [point for point in view.grid.points.values() if point.is_feasible]
    assumed += _describe_draws(feasible)
    if any(point.plan and has_open_hash(point.plan.cluster) for point in feasible):
        assumed.append("Each row with ECMP is one draw of its hash; network.seed selects another.")
    if not explain:
        assumed += list_guess_notes(*(scaling.plan for scaling in scalings))
    adjustments = (f"Note: {note}." for each in scalings for note in each.notes)  # lazy
    return TableReport(
        title=view.title,
        conclusion=view.conclude(),
        table=table,
        notes=() if explain else notes,
        assumed=assumed,
        details=[*notes, *table.notes, *dict.fromkeys(adjustments)] if explain else (),
        commands=[each.learn_command for each in scalings if explain and each.learn_command],
    )


def _shows_all_ranges(view: SweepView) -> bool:
    """Return whether the table has the range of each efficiency, or each point's budget."""
    grid = view.grid
    if len(grid.axes) == 1:
        return bool(grid.size_axis) or any(map(get_run, grid.points.values()))
    is_efficiency = bool(grid.size_axis) and view.quantity.name == "efficiency"
    return is_efficiency or view.quantity.column in _BUDGET_COLUMNS


def list_sweep_effects(scalings: Sequence[ScalingData]) -> list[Effect]:
    """Return the effects of the assumptions of sweeps that have finished."""
    if any(scaling.is_interrupted for scaling in scalings):
        return []
    return list_step_effects([point for scaling in scalings for point in scaling.points])


def build_bare_report(scalings: Sequence[ScalingData]) -> TableReport:
    """Return the table of some sweeps without anything that needs a further prediction."""
    view = build_view(scalings)
    view = view._replace(quantity=view.quantity._replace(get_interval=lambda _: None))
    figures = _list_columns(scalings, view, has_energy=scalings[0].shows_energy, explain=False)
    ranges = {RANGE_HEADING, columns.RELATIVE_ERROR.heading, columns.BUDGET_MARGIN.heading}
    table = view.build_table([c for c in figures if c.heading not in ranges], (), explain=False)
    return TableReport(title=view.title, conclusion=[RANGES_INTERRUPTED], table=table)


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
    if has_run and view.quantity.column not in _BUDGET_COLUMNS:
        index = [figure.heading for figure in figures].index("cost") + 1
        figures.insert(index, columns.BUDGET_MARGIN)
    limited = (limit.quantity.column for limit in view.limits)
    figures += [column for column in limited if column in _BUDGET_COLUMNS]
    if has_sizes:
        index = [figure.heading for figure in figures].index("efficiency") + 1
        figures.insert(index, _declare_range(quantities["efficiency"]))
    if any(point.status == "out_of_memory" for point in points):
        # The peak explains an OOM row, so this column stays even if the table is too wide.
        figures.append(replace(columns.MEMORY, role="answer", priority=None))
    figures += [*columns.WAITING_SHARES, columns.RESCALED_STEP, columns.RELATIVE_ERROR]
    if not has_sizes:
        figures += [exchange_columns.BYTES_SENT, exchange_columns.ALGORITHM]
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


def _iter_legends(view: SweepView, headings: Container[str], *, has_rows: bool) -> Iterator[str]:
    """Yield what a reader needs to understand the figures of a table."""
    name = view.quantity.name
    ratio = name if name in {"efficiency", "speedup"} else ""
    is_in_conclusion = view.asks_how_layouts_scale() and name != "peak memory"
    if not ratio and ("efficiency" in headings or is_in_conclusion):
        ratio = "efficiency"
    if ratio and view.baselines and (note := describe_baselines(view.grid, view.baselines, ratio)):
        if name == "efficiency" and not has_rows:
            note += f" In parentheses is its {RANGE_HEADING}."
        yield note
    yield from _iter_budget_note(view, has_rows=has_rows)
    if KNEE_HEADING in headings:
        is_size = view.grid.size_axis is view.grid.numeric_axis
        gain = MIN_SPEEDUP_PER_DOUBLING if is_size else MIN_NETWORK_GAIN
        yield f"A curve {KNEE_HEADING} where doubling gives under {gain} times the throughput."
    yield from list_update_notes(*(p.plan for p in view.grid.points.values() if p.plan))
    if "custom" in headings:
        yield "The column `custom` has the step time with algorithms written with send/recv."


def _iter_budget_note(view: SweepView, *, has_rows: bool) -> Iterator[str]:
    """Yield the budget of the best point, if the table has durations or costs."""
    totals = (columns.DURATION, columns.COST, *_BUDGET_COLUMNS)
    if not (has_rows or view.quantity.column in totals):
        return
    best = find_best(view.grid, view.quantity.for_ranking(view.grid.points.values()))
    if best is None:
        return
    lead_in = f"With {view.grid.describe(best) or 'this plan'}"
    is_stated = view.quantity.column in _BUDGET_COLUMNS
    if note := columns.describe_row_budget(view.grid.points[best], lead_in, is_stated=is_stated):
        yield note


def _iter_notes(
    scalings: Sequence[ScalingData], view: SweepView, caveats: Sequence[str], *, explain: bool
) -> Iterator[str]:
    """Yield what could change the decision, the most important first."""
    grid = view.grid
    points = [*view.grid.points.values()]
    feasible = [point for point in points if point.is_feasible]
    if not explain:  # the details have it among the notes of each sweep
        yield from list_fit_notes(*(point.plan for point in points))
        yield from format_kernel_notes(*(point.plan for point in points if point.plan))
    if scalings[-1].is_interrupted:
        yield INTERRUPTED
    oom = [each for each, point in grid.points.items() if point.status == "out_of_memory"]
    if oom and not feasible:
        metrics = {position: grid.points[position].measures for position in oom}
        nearest = min(oom, key=lambda k: (-metrics[k].devices, metrics[k].memory_peak_bytes))
        if hint := format_oom_hint(freeze_plan(grid.points[nearest].plan)):  # it has its choices
            yield f"With {grid.describe(nearest) or 'this plan'}, {hint}."
    unsupported = {
        position: launch_warnings(point.plan)[:1]
        for position, point in grid.points.items()
        if point.measures
    }
    yield from describe_problems(grid, unsupported)
    loading = {
        position: [_LOADING_PROBLEM]
        for position in oom
        if grid.points[position].measures.loading_oom_bytes
    }
    yield from describe_problems(grid, loading)
    yield from caveats
    if close := [each for each, point in grid.points.items() if is_close_to_oom(point)]:
        is_marked = len(grid.axes) > 1 and not explain
        names = "; ".join(map(grid.describe, close)) or "this plan"
        line = f"{CLOSE_MARK} Close to OOM." if is_marked else f"Close to OOM: {names}."
        yield " ".join([line, *columns.list_retry_warnings(grid.points[each] for each in close)])
    yield from describe_skipped(grid, view.scans)
    # A relaxed scheme also wins if its rivals are OOM or invalid.
    sections = {point.plan.synchronization for point in points if point.plan}
    if len(sections) > 1 or "synchronization.scheme" in scalings[0].changed_keys:
        fastest_first = sorted(feasible, key=view.quantity.rank)
        yield from [*filter(None, (format_step_warning(p.plan) for p in fastest_first))][:1]
    yield from view.describe_failures()
    if not scalings[-1].is_interrupted:
        yield from _iter_balance_advice(scalings[0].changed_keys, grid)
    yield from _iter_other_differences(scalings, view)
    if any(view.quantity.get(point) is None for point in feasible) or len(grid.axes) < 2:
        yield from columns.format_run_notes(feasible)
    yield from _iter_fabric_warning(view)
    yield from list_measurement_notes(points, explain=explain)
    yield from list_coverage_notes(feasible)


def _iter_balance_advice(changed_keys: Collection[str], grid: SweepGrid) -> Iterator[str]:
    """Say what a split by speed would gain in the least efficient row with several GPU types."""
    mixed = {
        position: point.measures.mfu
        for position, point in grid.points.items()
        if point.is_feasible and has_mixed_devices(point.plan.cluster)
    }
    if not mixed:
        return
    position = min(mixed, key=mixed.__getitem__)
    point = grid.points[position]
    try:
        option = predict_balanced(predict(with_work_split(freeze_plan(point.plan), point.measures)))
    except RehearsalError:  # a cached row may exceed this process's limits
        return
    if option is None or not option.overrides.keys().isdisjoint(changed_keys):
        return
    before = point.measures.step_time_s
    after = option.outcome.step_time_s
    if option.outcome.prediction.fits != "no" and before > MIN_LEAD * after:
        row = f"the row with {grid.describe(position)}" if grid.axes else "the plan"
        yield (
            f"`{format_set_options(option.overrides)}` splits the work by speed: {row} then takes"
            f" {format_seconds(after)} per step instead of {format_seconds(before)}."
        )


def _iter_other_differences(scalings: Sequence[ScalingData], view: SweepView) -> Iterator[str]:
    """Yield what differs between the rows, or between them and the plan, besides their labels."""
    yield from view.describe_nics()
    changed_keys = scalings[0].changed_keys
    if note := describe_plan_differences([each.plan for each in scalings], changed_keys):
        yield note
    if "cluster.device" in changed_keys and any(each.plan.cluster.groups for each in scalings):
        yield "Each GPU replaces all of the plan's groups; `groups[0].device` sweeps only one."
    if GPUS_KEY in changed_keys:
        plans = [point.plan for point in view.grid.points.values() if point.plan]
        if largest := max(plans, key=attrgetter("cluster.nodes"), default=None):
            yield from (f"Note: {warning}." for warning in node_size_warnings(largest))
    values = (expand_variant(point.settings).get(KIND_KEY) for point in scalings[0].points)
    if kinds := {*filter(None, map(find_kind, values))}:
        dropped = (list_dropped_options(each.plan.parallelism, kinds) for each in scalings)
        keys = dict.fromkeys(f"{KIND_KEY}.{name}" for names in dropped for name in names)
        if names := [shortest_name(key) for key in keys if key not in changed_keys]:
            options = join_names(("per-layer rules" if n == "layers" else n for n in names), "and")
            yield (
                f"Each kind replaces the plan's layout, including its {options}. To keep such a"
                " key, sweep it too."
            )


def _describe_draws(points: Sequence[SweepPoint]) -> list[str]:
    """Say that random graphs are typical draws, and give the spread if there is only one."""
    drawn = [
        point
        for point in points
        if point.plan and choose_cluster_draws(point.plan.cluster).extremes
    ]
    if len(drawn) > 1:
        return ["Each random graph is a typical draw."]
    if drawn and (plan := drawn[0].plan) and (metrics := drawn[0].measures):
        seed = choose_cluster_draws(plan.cluster).typical
        spread = describe_draws(metrics.step_time_s, metrics.draw_ratios)
        return [f"The random graph is a typical draw, seed {seed} ({spread})."]
    return []


def _iter_fabric_warning(view: SweepView) -> Iterator[str]:
    """Warn if another point is clearly faster than the best one on a shared fabric."""
    grid = view.grid
    best = find_best(view.grid, view.quantity)
    if best is None or view.quantity.name not in {"step time", "duration", "throughput"}:
        return
    exponent = 1 if view.quantity.best == "lowest" else -1
    tuned = {
        position: value**exponent
        for position, point in grid.points.items()
        if (value := view.quantity.get(point)) and point.devices == grid.points[best].devices
    }

    def on_shared_fabric(position: Position) -> float:
        uncertainty = grid.points[position].measures.uncertainty
        slowdown: float = uncertainty.get_range("shared-fabric").high
        return tuned[position] * slowdown

    to_beat = on_shared_fabric(best) / _MIN_NOTED_GAIN
    robust = min((p for p in tuned if tuned[p] < to_beat), key=on_shared_fabric, default=best)
    if on_shared_fabric(robust) < to_beat:
        yield f"The winner needs a tuned fabric; on a shared one, prefer {grid.describe(robust)}."


def draw_scalings(scalings: Sequence[ScalingData]) -> Figure:
    """Plot what the report shows, and the cost beside a duration that the user did not ask for."""
    view = build_view(scalings)
    cost = list_quantities(scalings)["cost"]
    is_duration = view.quantity.name == "duration" and not (scalings[0].quantity or view.limits)
    shows_cost = is_duration and any(map(cost.get, view.grid.points.values()))
    return view.draw([cost] if shows_cost else [])
