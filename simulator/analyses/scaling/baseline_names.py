"""Name the baseline of a sweep's speedups and efficiencies, in its rows and below its table."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.one_node_baseline import has_other_gpu_mix
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.output.reporting.labels import cluster_noun, pluralize
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, format_settings


def name_baseline(baselines: Baselines, point: SweepPoint) -> str | None:
    """Return the settings of the point to which an efficiency is relative; None without one."""
    if baselines.get_ratio(point, per_gpu=True) is None:
        return None
    leader = baselines.find_leader(point)
    assert leader
    name = format_settings(leader.settings)
    return f"{name}, on one node" if baselines.uses_one_node else name


def describe_baselines(grid: SweepGrid, baselines: Baselines, ratio: str) -> str:
    """Name that to which a table's `efficiency` or `speedup` is relative; empty without any."""
    per_gpu = ratio == "efficiency"
    find = baselines.find_leader if per_gpu else baselines.find_baseline
    points = [point for point in grid.points.values() if point.is_feasible]
    leaders = [*{id(leader): leader for leader in map(find, points) if leader}.values()]
    if not leaders:
        return ""
    # One plan of a study may have its baseline in the table of another.
    row_names = {id(point): grid.describe(position) for position, point in grid.points.items()}
    names = [row_names.get(id(leader), "another plan") for leader in leaders]
    sizes = {*map(_format_size, leaders)}
    has_layouts = any(map(baselines.has_other_layouts, points))

    if per_gpu and baselines.uses_one_node:
        baseline = "the same work per GPU on one node"
        if has_layouts:
            layout = names[0] if len(leaders) == 1 else "each job's fastest layout"
            baseline = f"{layout} with {baseline}"
    elif len(leaders) == 1:
        baseline = _describe_point(leaders[0], names[0], points)
    elif len(sizes) > 1:
        baseline = f"each job's own baseline: {'; '.join(names)}"
    elif has_layouts:
        baseline = f"each job's fastest layout on {sizes.pop()}"
    else:
        baseline = f"each curve's own point on {sizes.pop()}"
    if per_gpu and _weighs_gpu_types(baselines, points):
        baseline += ", and counts each GPU by the speed of its type"
    return baseline


def _weighs_gpu_types(baselines: Baselines, points: Sequence[SweepPoint]) -> bool:
    """Return whether the efficiency of any point is relative to other GPU types."""
    for point in points:
        if not (point.plan and (point.plan.cluster.groups or point.plan.cluster.stragglers)):
            continue  # its baseline may cost a prediction
        baseline = baselines.find_baseline(point, per_gpu=True)
        if baseline and has_other_gpu_mix(baseline, point):
            return True
    return False


def _describe_point(point: SweepPoint, name: str, rows: Sequence[SweepPoint]) -> str:
    """Name a baseline with its step time. On one GPU, the layouts need no name if all tie."""
    assert point.measures
    rates = {row.measures.throughput for row in rows if row.measures and row.devices == 1}
    if not name or (point.devices == 1 and len(rates) == 1):
        name = _format_size(point)
    return f"{name} ({format_seconds(point.measures.step_time_s)} per step)"


def _format_size(point: SweepPoint) -> str:
    assert point.plan
    cluster = point.plan.cluster
    return pluralize(cluster.num_devices, cluster_noun(cluster))
