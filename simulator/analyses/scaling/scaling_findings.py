"""The findings below the table that only a sweep of training plans has."""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.learn_command import SCHEME_KEY, list_step_warnings
from rehearsal.simulator.analyses.named_variants import expand_variant
from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.point_unknowns import list_measurement_findings
from rehearsal.simulator.analyses.row_differences import compare_plans
from rehearsal.simulator.analyses.scaling.answers.best_row import find_best
from rehearsal.simulator.analyses.scaling.answers.question import find_nearest_to_fit
from rehearsal.simulator.analyses.scaling.answers.thresholds import measure_room
from rehearsal.simulator.analyses.scaling.baseline_names import describe_baselines
from rehearsal.simulator.analyses.scaling.curve_limits import LIMIT_HEADING
from rehearsal.simulator.analyses.scaling.grid_table import CLOSE_MARK, is_close_to_oom
from rehearsal.simulator.analyses.scaling.next_steps import choose_next_steps
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_limit import MIN_SPEEDUP_PER_DOUBLING
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepGrid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.scaling.thresholds.conditions import bind_limits, measure_slack
from rehearsal.simulator.analyses.scaling.thresholds.labels import KNEE_HEADING
from rehearsal.simulator.analyses.scaling.thresholds.record import MIN_NETWORK_GAIN
from rehearsal.simulator.analyses.shared_fabric import find_better_on_shared_fabric
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import Effect, Finding
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.memory.quantized_loading import HOST_LOADING_KEY
from rehearsal.simulator.output.reporting.default_notes import (
    list_launch_findings,
    list_node_size_findings,
)
from rehearsal.simulator.output.reporting.labels import RETRY_WARNING
from rehearsal.simulator.output.reporting.oom_advice import list_oom_findings
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.parallelism_kinds import KIND_KEY, find_kind, list_dropped_options
from rehearsal.simulator.planning.variants import GPUS_KEY
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.draw_range import choose_cluster_draws, describe_draws
from rehearsal.simulator.prediction.mixed_options import predict_balanced
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.sweeping.points import with_work_split
from rehearsal.simulator.prediction.sweeping.ratio_range import RANGE_HEADING, warn_of_coverage

BUDGET_COLUMNS = (columns.DURATION_BUDGET, columns.COST_BUDGET)

_SEED_KEY = "cluster.network.seed"


def iter_legends(
    view: SweepView, headings: Container[str], *, has_rows: bool
) -> Iterator[Finding | None]:
    """Yield what a reader needs to understand the figures of a table.

    Args:
        has_rows: Whether the table has a row for each point.
    """
    grid = view.grid
    name = view.quantity.name
    ratio = name if name in {"efficiency", "speedup"} else ""
    if not ratio and "efficiency" in headings:
        ratio = "efficiency"
    if LIMIT_HEADING in headings:
        yield Finding("legend", f"`efficiency` and `{LIMIT_HEADING}` are at a row's last figure")
    if ratio and view.baselines and (baseline := describe_baselines(grid, view.baselines, ratio)):
        yield Finding("legend", f"the {ratio} is relative to {baseline}")
        if name == "efficiency" and not has_rows:
            yield Finding("legend", f"in parentheses is its {RANGE_HEADING}")
    if KNEE_HEADING in headings:
        is_size = grid.size_axis is grid.numeric_axis
        gain = MIN_SPEEDUP_PER_DOUBLING if is_size else MIN_NETWORK_GAIN
        meaning = f"further doublings average under {gain} times the throughput"
        yield Finding("legend", f"a curve {KNEE_HEADING} where {meaning}")
    totals = (columns.DURATION, columns.COST, *BUDGET_COLUMNS)
    if (has_rows or view.quantity.column in totals) and (best := view.best) is not None:
        chosen = _find_chosen_row(view) or best
        is_stated = view.quantity.column in BUDGET_COLUMNS
        point = grid.points[chosen]
        if budget := columns.build_budget_finding(point, grid.rows[chosen], is_stated=is_stated):
            yield replace(budget, is_relevant=not view.asks_about_memory())


def _find_chosen_row(view: SweepView) -> Position | None:
    """Return the row that just meets the limits on a curve, which is the one a user would take."""
    axis = view.grid.numeric_axis
    if not (axis and any(scan.kind == "limit" and scan.thresholds for scan in view.scans)):
        return None
    scan = max((each for each in view.scans if each.thresholds), key=measure_room)
    line = view.grid.get_line(axis, scan.position)
    limits = bind_limits(view.limits, line.values())
    slacks = {label: measure_slack(limits, point) for label, point in line.items()}
    met = [label for label, slack in slacks.items() if slack is not None and slack >= 0]
    if not met:
        return None
    return axis.move(scan.position, met[0] if scan.thresholds[0].is_minimum else met[-1])


def iter_memory_findings(grid: SweepGrid, *, has_rows: bool) -> Iterator[Finding]:
    """Yield the rows that are close to OOM or cannot load, and a remedy if none fits."""
    if close := [each for each, point in grid.points.items() if is_close_to_oom(point)]:
        text = "close to OOM"
        if any(grid.points[each].measures.allocator_retry_risk for each in close):
            text += f"; {RETRY_WARNING}, which is not in these times"
        where = "" if has_rows else f"cells with {CLOSE_MARK}"
        yield Finding("memory", text, rows=grid.find_rows(close), where=where)
    oom = [each for each, point in grid.points.items() if point.status == "out_of_memory"]
    if loading := [each for each in oom if grid.points[each].measures.loading_oom_bytes]:
        text = f"loading the quantized model is OOM; see {HOST_LOADING_KEY}"
        yield Finding("memory", text, key=HOST_LOADING_KEY, rows=grid.find_rows(loading))
    if any(point.is_feasible for point in grid.points.values()):
        return
    for nearest in find_nearest_to_fit(grid):
        result = predict(freeze_plan(grid.points[nearest].plan))  # it has its choices
        for remedy in list_oom_findings(result, limit=1):
            yield replace(remedy, rows=grid.find_rows([nearest]))


def iter_caveats(scalings: Sequence[ScalingData], view: SweepView) -> Iterator[Finding | None]:
    """Yield what else could change the decision."""
    grid = view.grid
    feasible = [point for point in grid.points.values() if point.is_feasible]
    for position, point in grid.points.items():
        if point.measures and (warnings := list_launch_findings(point.plan)):
            yield replace(warnings[0], rows=grid.find_rows([position]))
    if not scalings[-1].is_interrupted:
        yield _propose_balance(scalings[0].changed_keys, grid)
    yield from _iter_other_differences(scalings, grid)
    if any(view.quantity.get(point) is None for point in feasible) or len(grid.axes) < 2:
        yield from columns.list_run_findings(feasible)
    yield _warn_of_shared_fabric(view)
    yield from _iter_draws(grid)
    yield warn_of_coverage(feasible)


def list_scaling_steps(
    scalings: Sequence[ScalingData], view: SweepView, *, is_complete: bool
) -> list[Finding]:
    """Return the next steps, and the warning that goes with a relaxed scheme.

    Args:
        is_complete: Add the measurements of every row, which may cost predictions.
    """
    points = [*view.grid.points.values()]
    best = None if view.best is None else view.grid.points[view.best]
    measurements = list_measurement_findings(points, best=best)
    if is_complete:
        others = list_measurement_findings(points, explain=True)
        measurements += [replace(each, is_relevant=False) for each in others]
    origins = [each._origin for each in scalings for _ in each.points]  # noqa: SLF001 - hidden from users
    is_interrupted = scalings[-1].is_interrupted
    steps = choose_next_steps(view, measurements, origins, is_interrupted=is_interrupted)
    return [*_list_learning_steps(scalings, view), *steps]


def _list_learning_steps(scalings: Sequence[ScalingData], view: SweepView) -> list[Finding]:
    """Warn of the best relaxed scheme. That decides nothing if it loses, or all rows share it."""
    points = view.grid.points.values()
    ranked = sorted((point for point in points if point.is_feasible), key=view.quantity.rank)
    relaxed = [point for point in ranked if point.plan.synchronization.spec.has_independent_workers]
    if not relaxed:
        return []
    owner = next(each for each in scalings if any(point is relaxed[0] for point in each.points))
    command = owner.learn_command
    # A relaxed scheme also wins if its rivals are OOM or invalid.
    sections = {point.plan.synchronization for point in points if point.plan}
    is_compared = len(sections) > 1 or SCHEME_KEY in scalings[0].changed_keys
    is_relevant = is_compared and any(_wins(view, point) for point in relaxed)
    findings = list_step_warnings(relaxed[0].plan, command)
    return [replace(finding, is_relevant=is_relevant) for finding in findings]


def _wins(view: SweepView, point: Any) -> bool:
    """Return whether no synchronous row on the same cluster is better than a row."""
    rivals = (
        other
        for other in view.grid.points.values()
        if other.is_feasible
        and not other.plan.synchronization.spec.has_independent_workers
        and other.plan.cluster == point.plan.cluster
    )
    return all(view.quantity.rank(point) <= view.quantity.rank(rival) for rival in rivals)


def _propose_balance(changed_keys: Collection[str], grid: SweepGrid) -> Finding | None:
    """Say what a split by speed would gain in the least efficient row with several GPU types."""
    mixed = {
        position: point.measures.mfu
        for position, point in grid.points.items()
        if point.is_feasible and has_mixed_devices(point.plan.cluster)
    }
    if not mixed:
        return None
    position = min(mixed, key=mixed.__getitem__)
    point = grid.points[position]
    try:
        option = predict_balanced(predict(with_work_split(freeze_plan(point.plan), point.measures)))
    except RehearsalError:  # a cached row may exceed this process's limits
        return None
    if option is None or not option.overrides.keys().isdisjoint(changed_keys):
        return None
    prediction, time, is_estimate = option.outcome
    before = point.measures.step_time_s
    if prediction.fits == "no" or before <= MIN_LEAD * time:
        return None
    return Finding(
        "option",
        "split the work by speed",
        key=next(iter(option.overrides)),
        rows=grid.find_rows([position]),
        overrides=option.overrides,
        effect=Effect(step_time_s=time, time_ratio=time / before, is_estimate=is_estimate),
        plan=point.plan,
    )


def _iter_other_differences(
    scalings: Sequence[ScalingData], grid: SweepGrid
) -> Iterator[Finding | None]:
    """Yield what differs between the rows, or between them and the plan, besides their labels."""
    changed_keys = scalings[0].changed_keys
    yield compare_plans([each.plan for each in scalings], changed_keys)
    if "cluster.device" in changed_keys and any(each.plan.cluster.groups for each in scalings):
        text = "each GPU replaces all of the plan's groups; `groups[0].device` sweeps only one"
        yield Finding("note", text, key="cluster.device")
    if GPUS_KEY in changed_keys:
        plans = [point.plan for point in grid.points.values() if point.plan]
        if largest := max(plans, key=attrgetter("cluster.nodes"), default=None):
            yield from list_node_size_findings(largest)
    values = (expand_variant(point.settings).get(KIND_KEY) for point in scalings[0].points)
    if kinds := {*filter(None, map(find_kind, values))}:
        dropped = (list_dropped_options(each.plan.parallelism, kinds) for each in scalings)
        keys = dict.fromkeys(f"{KIND_KEY}.{name}" for names in dropped for name in names)
        if names := [shortest_name(key) for key in keys if key not in changed_keys]:
            options = join_names(("per-layer rules" if n == "layers" else n for n in names), "and")
            text = f"each kind replaces the plan's layout, including its {options}"
            yield Finding("note", f"{text}; to keep such a key, sweep it too", key=KIND_KEY)


def _iter_draws(grid: SweepGrid) -> Iterator[Finding]:
    """Say that random graphs and hashes are draws, and give the spread of a single graph."""
    clusters = {
        each: point.plan.cluster for each, point in grid.points.items() if point.is_feasible
    }
    drawn = [each for each, cluster in clusters.items() if choose_cluster_draws(cluster).extremes]
    if len(drawn) > 1:
        yield Finding("assumed", "each random graph is a typical draw", key=_SEED_KEY)
    elif drawn:
        metrics = grid.points[drawn[0]].measures
        seed = choose_cluster_draws(clusters[drawn[0]]).typical
        spread = describe_draws(metrics.step_time_s, metrics.draw_ratios)
        is_wide = any(max(ratio, 1 / ratio) > MIN_LEAD for ratio in metrics.draw_ratios)
        text = f"the random graph is a typical draw, seed {seed} ({spread})"
        yield Finding("assumed", text, key=_SEED_KEY, is_relevant=is_wide)
    if any(map(has_open_hash, clusters.values())):
        text = "each row with ECMP is one draw of its hash; network.seed selects another"
        yield Finding("assumed", text, key=_SEED_KEY)


def _warn_of_shared_fabric(view: SweepView) -> Finding | None:
    """Warn if another point is clearly faster than the best one on a shared fabric."""
    grid = view.grid
    best = find_best(view.grid, view.quantity)
    if best is None or view.quantity.name not in {"step time", "duration", "throughput"}:
        return None
    exponent = 1 if view.quantity.best == "lowest" else -1
    tuned = {
        position: (value**exponent, point)
        for position, point in grid.points.items()
        if (value := view.quantity.get(point)) and point.devices == grid.points[best].devices
    }
    index = find_better_on_shared_fabric(tuned[best], [*tuned.values()])
    if index is None:
        return None
    robust = [*tuned][index]
    text = f"the winner needs a tuned fabric; on a shared one, prefer {grid.describe(robust)}"
    return Finding("warning", text, rows=grid.find_rows([best, robust]), where=grid.describe(best))
