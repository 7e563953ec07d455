"""Repeat the search of a mixed cluster on its fastest GPU type alone."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.analyses.search.layout_search import Prober
from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_resolved_point_plan
from rehearsal.simulator.analyses.search.search_data import FastestType
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.analyses.search.search_series import SearchSeries
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.variants import GROUPS_KEY
from rehearsal.simulator.prediction.mixed_options import find_fastest_device, keep_only_device
from rehearsal.topologies import catalogue


def add_fastest_type(search: Search, prober: Prober) -> Search:
    """Give a search on several GPU types the best layout on the winner's fastest nodes."""
    plan = search.ranked[0].plan if search.ranked else None
    if search.is_interrupted or plan is None or not has_mixed_devices(plan.cluster):
        return search
    device = find_fastest_device(get_resolved_point_plan(search.ranked[0]))
    if device is None:
        return search
    changes = keep_only_device(plan, device)
    cluster = plan.cluster
    if cluster.nodes != search.request.plan.cluster.nodes and not cluster.stragglers:
        # The search has resized the groups.
        sizes = {f"{GROUPS_KEY}[{i}].nodes": group.nodes for i, group in enumerate(cluster.groups)}
        changes = sizes | changes
    prober = prober._replace(series=SearchSeries([*map(Layout.from_point, search.to_try)]))
    try:
        alone = prober.search(changes, objective="time", within={}, nodes=None, wanted="winner")
    except KeyboardInterrupt:
        return replace(search, is_interrupted=True)
    if alone is None or not (alone.ranked or alone.is_complete):
        return search
    point = alone.ranked[0] if alone.ranked else None
    overrides = alone.list_overrides(point) if point else alone.request.changes
    num_gpus = alone.request.plan.cluster.num_devices
    name = _find_spelling(cluster, device)
    return replace(search, fastest_type=FastestType(name, num_gpus, point, overrides))


def _find_spelling(cluster: ClusterSection, device: str) -> str:
    """Return the name by which a plan calls a device of the catalogue."""
    names = [cluster.device, *(group.device for group in cluster.groups)]
    names += filter(None, (straggler.device for straggler in cluster.stragglers))
    return next(name for name in names if catalogue.resolve_device_name(name) == device)
