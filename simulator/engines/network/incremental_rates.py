"""Update max-min fair rates for only the flows that a change affects.

Rates are fair if each flow has a saturated link on which no flow has a higher rate per weight. The
flows on changed links first redistribute the bandwidth that all others leave. Each link that they
cross is then checked for that condition. If it fails, the link's other flows join, until it holds
everywhere.

The messages of a collective meet repeatedly in the same few sets. The rates of a set depend only on
its routes, so they are cached.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from rehearsal.topologies.units import BytesPerSecond, Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.engines.network.scalar_solver import Flow, FlowRoute

_FAIRNESS_TOLERANCE = 1.0 - 2.0**-42  # for comparing rates, and loads with bandwidths

_MAX_CACHED_FLOWS = 64  # per set
_MAX_CACHED_SETS = 10_000

# Rate and bottleneck link by route id. Holding the route keeps its id from being reused.
_CachedRates = Mapping[int, tuple[BytesPerSecond, int, "FlowRoute"]]
FlowsByLink = Mapping[int, Mapping["Flow", Ratio]]  # with the fraction of each flow's rate


class RateCache:
    """Computes fair rates after a change, with a cache for small sets of flows."""

    def __init__(self, flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond]) -> None:
        self._flows_by_link, self._bandwidth = flows_by_link, bandwidth
        self._cache: dict[tuple[int, ...], _CachedRates] = {}  # by route ids

    def update(self, changed_links: Collection[int]) -> Collection[Flow]:
        """Return the flows that a change may affect, with `new_rate` set.

        `changed_links` are those that flows have joined or left since the last call.
        """
        flows_by_link = self._flows_by_link
        connected = _connected_flows(flows_by_link, changed_links)
        if connected is None:
            return update_affected_rates(flows_by_link, self._bandwidth, changed_links)
        key = tuple(sorted([id(flow.route) for flow in connected]))
        cached = self._cache.get(key)
        if cached is None:
            _redistribute(flows_by_link, self._bandwidth, connected)
            if len(self._cache) == _MAX_CACHED_SETS:
                self._cache.clear()
            self._cache[key] = {
                id(flow.route): (flow.new_rate, flow.bottleneck_link, flow.route)
                for flow in connected
            }
        else:
            for flow in connected:
                flow.new_rate, flow.bottleneck_link, _ = cached[id(flow.route)]
        return connected


def _connected_flows(flows_by_link: FlowsByLink, links: Iterable[int]) -> Collection[Flow] | None:
    """Return the flows connected to `links`, or None if there are too many to cache."""
    connected: dict[Flow, None] = {}  # an ordered set, so that results are reproducible
    queue = list(links)
    seen = set(queue)
    for link in queue:  # the list grows during the iteration
        for flow in flows_by_link.get(link, ()):
            if flow not in connected:
                connected[flow] = None
                if len(connected) > _MAX_CACHED_FLOWS:
                    return None
                for next_link in flow.route.links:
                    if next_link not in seen:
                        seen.add(next_link)
                        queue.append(next_link)
    return connected


def update_affected_rates(
    flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond], changed_links: Iterable[int]
) -> Collection[Flow]:
    """Return the flows that a change affects, with `new_rate` set."""
    affected: dict[Flow, Ratio] = {}
    for link in changed_links:
        affected.update(flows_by_link.get(link, ()))
    joining = affected
    while joining:
        shared_links = _redistribute(flows_by_link, bandwidth, affected)
        joining = {}
        for link in shared_links:
            link_flows = flows_by_link[link]
            is_covered = link_flows.keys() <= affected.keys()
            if not (is_covered or _is_fair(link, link_flows, bandwidth[link])):
                joining.update(link_flows)
        affected.update(joining)
    return affected


def _redistribute(
    flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond], flows: Iterable[Flow]
) -> Collection[int]:
    """Divide the spare bandwidth among `flows`; return the links that they share."""
    shared_links: dict[int, None] = {}
    for flow in flows:
        flow.new_rate, flow.bottleneck_link = -1.0, -1
        for link in flow.route.links:
            if len(flows_by_link[link]) > 1:
                shared_links[link] = None
    _progressive_fill(flows_by_link, bandwidth, shared_links)
    # Flows that no shared link limits run at their own maximum.
    for flow in flows:
        if flow.new_rate < 0.0:
            flow.new_rate = flow.route.max_rate
    return shared_links


def _progressive_fill(
    flows_by_link: FlowsByLink, bandwidth: Sequence[BytesPerSecond], shared_links: Iterable[int]
) -> None:
    """Raise the rates together until links saturate, lowest level first.

    A flow that reaches its maximum rate first leaves the rest to the others. A level that was
    computed before more flows settled is too low and is recomputed.
    """
    levels = [
        (_saturation_level(flows_by_link[link], bandwidth[link]), 0, link) for link in shared_links
    ]
    heapq.heapify(levels)
    num_settled = 0
    while levels:
        level, settled_when_computed, link = levels[0]
        link_flows = flows_by_link[link]
        if settled_when_computed < num_settled:
            level = _saturation_level(link_flows, bandwidth[link])
            heapq.heapreplace(levels, (level, num_settled, link))
            continue
        rising = [flow for flow in link_flows if flow.new_rate < 0.0]
        capped = [flow for flow in rising if flow.route.max_rate <= level * flow.weight]
        for flow in capped:
            flow.new_rate = flow.route.max_rate
        if not capped:
            for flow in rising:
                flow.new_rate, flow.bottleneck_link = level * flow.weight, link
            heapq.heappop(levels)
        num_settled += len(capped or rising)


def _saturation_level(
    link_flows: Mapping[Flow, Ratio], bandwidth: BytesPerSecond
) -> BytesPerSecond:
    """Return the rate per weight that saturates a link; infinite if none rises."""
    demand = 0.0
    for flow, fraction in link_flows.items():
        if flow.new_rate < 0.0:
            demand += flow.weight * fraction
        else:
            bandwidth -= flow.new_rate * fraction
    return max(bandwidth, 0.0) / demand if demand else float("inf")


def _is_fair(link: int, link_flows: Mapping[Flow, Ratio], bandwidth: BytesPerSecond) -> bool:
    """Return whether a link is a valid bottleneck for all flows that it limits."""
    limited_levels = [
        flow.new_rate / flow.weight for flow in link_flows if flow.bottleneck_link == link
    ]
    if not limited_levels:
        return True
    load = sum(flow.new_rate * fraction for flow, fraction in link_flows.items())
    if load < bandwidth * _FAIRNESS_TOLERANCE:
        return False
    max_level = max(flow.new_rate / flow.weight for flow in link_flows)
    return min(limited_levels) >= max_level * _FAIRNESS_TOLERANCE
