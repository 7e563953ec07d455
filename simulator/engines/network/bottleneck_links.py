"""Find the links that can be a bottleneck, so that the others need no simulation.

A flow's load on a link is the fraction of its bytes that cross the link, divided by the bandwidth.
If every flow loads link B at least as much as link A, then B saturates first, and dropping A leaves
the fair rates unchanged. Most links of a cluster are redundant in this way.

Links that differ only in flows that never run at once, such as the phases of one collective, merge
into one link with each flow's highest load.

ECMP hashing loads every link differently, so few links are redundant. With `is_exact=False`, only
the busiest link shared by each pair of flows is kept, plus each flow's busiest link when all run at
once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    expand_groups,
    factorize,
    group_by_key,
    segment_sum,
)

_NOISY_BITS = 13  # of the 52 in a mantissa, which leaves 12 digits
_MAX_COMPARED_LOADS = 1 << 23
_NUMPY_OVERHEAD_IN_LOADS = 2000  # fixed cost of one comparison, in loads


class _HopTable(NamedTuple):
    """The load that each flow puts on each link that it crosses, as parallel arrays."""

    link: IntArray
    flow: IntArray
    load: FloatArray

    def select(self, mask: BoolArray) -> _HopTable:
        """Return the flow-link pairs where `mask` is true."""
        return _HopTable(self.link[mask], self.flow[mask], self.load[mask])

    def concat(self, other: _HopTable) -> _HopTable:
        """Return these flow-link pairs followed by those of `other`."""
        return _HopTable._make(np.concatenate(pair) for pair in zip(self, other, strict=True))

    def remap_links(self, representative: IntArray) -> _HopTable:
        """Replace each link by the link it was merged into, keeping each flow's highest load."""
        link = representative[self.link]
        order = np.lexsort((-self.load, link, self.flow))
        link = link[order]
        flow = self.flow[order]
        # After sorting by descending load, the first row of each pair has the highest.
        is_first = np.ones(len(link), bool)
        is_first[1:] = (link[1:] != link[:-1]) | (flow[1:] != flow[:-1])
        return _HopTable(link, flow, self.load[order]).select(is_first)

    def link_hashes(self, num_links: int) -> IntArray:
        """Return a hash per link that is equal for links with the same loads."""
        hashes = np.zeros(num_links, np.int64)
        np.add.at(hashes, self.link, _hash_hops(self.flow, self.load))
        return hashes


class BottleneckLinks:
    """The links that can be the bottleneck of a flow, whichever flows are active."""

    def __init__(
        self,
        flows: Iterable[Flows],
        sequential_flows: Iterable[Sequence[Flows]],
        bandwidth: FloatArray,
        *,
        is_exact: bool = True,
    ) -> None:
        """Find the links that can be a bottleneck.

        Args:
            flows: Flows that may be active concurrently.
            sequential_flows: Sets of flows of which at most one is active at a time.
            is_exact: If false, keep only the worst collisions.
        """
        self._bandwidth = bandwidth
        flow_sets = [list(flows), *map(list, sequential_flows)]
        all_flows = [flow_batch for flow_set in flow_sets for flow_batch in flow_set]
        set_ends = np.cumsum([sum(len(batch.weight) for batch in batches) for batches in flow_sets])
        hops = _build_hop_table(all_flows, bandwidth)
        used_links, link = factorize(hops.link)
        hops = _HopTable(link, hops.flow, _round_loads(hops.load))
        # From here on, indices refer to `used_links`, so idle links cost no time.
        hashes = hops.link_hashes(len(used_links))
        duplicate_of = _first_with_same_hash(hashes, np.arange(len(used_links)))
        hops = hops.select(duplicate_of[hops.link] == hops.link)
        distinct_links = np.flatnonzero(duplicate_of == np.arange(len(used_links)))
        hops = hops._replace(link=np.searchsorted(distinct_links, hops.link))
        hops, representative = _merge_sequential_links(hops, hashes[distinct_links], set_ends)
        duplicate_of = distinct_links[representative[np.searchsorted(distinct_links, duplicate_of)]]
        self._representative = np.arange(len(bandwidth))
        self._representative[used_links] = used_links[duplicate_of]
        self._is_binding = np.zeros(len(bandwidth), bool)
        find_bottlenecks = _undominated_links if is_exact else _worst_collision_links
        self._is_binding[used_links[distinct_links[find_bottlenecks(hops)]]] = True

    def prune(self, flows: Flows) -> Flows:
        """Return the flows without the links that can never limit them."""
        hops = _build_hop_table([flows], self._bandwidth)
        is_binding = self._is_binding[self._representative[hops.link]]
        hops = hops.select(is_binding).remap_links(self._representative)
        offsets = np.searchsorted(hops.flow, np.arange(len(flows.offsets)))
        fraction = hops.load * self._bandwidth[hops.link]
        return Flows(offsets, hops.link, fraction, flows.weight)


def _build_hop_table(flows: Sequence[Flows], bandwidth: FloatArray) -> _HopTable:
    if not flows:
        return _HopTable(np.zeros(0, np.int64), np.zeros(0, np.int64), np.zeros(0))
    hops_per_flow = np.concatenate([np.diff(flow_batch.offsets) for flow_batch in flows])
    link = np.concatenate([flow_batch.link for flow_batch in flows])
    fraction = np.concatenate([flow_batch.fraction for flow_batch in flows])
    flow = np.repeat(np.arange(len(hops_per_flow)), hops_per_flow)
    return _HopTable(link, flow, fraction / bandwidth[link])


def _merge_sequential_links(
    hops: _HopTable, hashes: IntArray, set_ends: IntArray
) -> tuple[_HopTable, IntArray]:
    """Merge links whose loads differ only among flows that never run at the same time.

    `set_ends[0]` is the end index of the concurrent flows, and each later entry that of a set of
    sequential flows. Returns the new hops and the link into which each link was merged.
    """
    merged_into = links = np.arange(len(hashes))
    for set_start, set_end in pairwise(set_ends):
        is_in_set = (hops.flow >= set_start) & (hops.flow < set_end)
        set_hops = hops.select(is_in_set)
        # Link hashes are sums, so subtracting the set's hops gives the hash without them.
        other_hashes = hashes - set_hops.link_hashes(len(hashes))
        representative = _first_with_same_hash(other_hashes, links)
        if np.array_equal(representative[links], links):
            continue
        set_hops = set_hops.remap_links(representative)
        hashes = other_hashes + set_hops.link_hashes(len(hashes))
        hops = hops.select(~is_in_set & (representative[hops.link] == hops.link)).concat(set_hops)
        merged_into = representative[merged_into]
        links = links[representative[links] == links]
    return hops, merged_into


def _undominated_links(hops: _HopTable) -> IntArray:
    """Drop each link for which another carries at least as much load from every flow.

    The link with the highest total load stays, and eliminates those that it dominates. If that
    takes too long, all remaining links are kept.
    """
    links, link_index = factorize(hops.link)
    flows, flow_index = factorize(hops.flow)
    total_load = segment_sum(link_index, hops.load, len(links))
    undominated = []
    num_compared = 0
    while len(link_index) and num_compared < _MAX_COMPARED_LOADS:
        num_compared += len(link_index) + _NUMPY_OVERHEAD_IN_LOADS
        top_link = int(total_load.argmax())
        undominated.append(top_link)

        # A link survives only if some flow loads it more than it loads the top link.
        top_loads = np.zeros(len(flows))
        top_loads[flow_index[link_index == top_link]] = hops.load[link_index == top_link]
        is_undominated = np.zeros(len(links), bool)
        is_undominated[link_index[hops.load > top_loads[flow_index]]] = True

        # Remove the others, and the top link itself, from the next iteration.
        total_load[~is_undominated] = -1.0
        keep_mask = is_undominated[link_index]
        hops = hops.select(keep_mask)
        link_index = link_index[keep_mask]
        flow_index = flow_index[keep_mask]
    # `link_index` is empty unless the budget ran out.
    return links[np.append(link_index, undominated).astype(np.int64)]


def _worst_collision_links(hops: _HopTable) -> IntArray:
    """Return each flow's busiest link when run alone, with any one flow, and with all."""
    if not len(hops.link):
        return hops.link
    flows, flow_index = factorize(hops.flow)
    max_load = np.zeros(len(flows))
    np.maximum.at(max_load, flow_index, hops.load)
    utilization = hops.load / max_load[flow_index]  # if the flow ran alone at full rate
    total_utilization = segment_sum(hops.link, utilization, 0)
    hops_by_link, link_offsets = group_by_key(hops.link, len(total_utilization))
    hops_by_flow, flow_offsets = group_by_key(flow_index, len(flows))
    worst_links = []
    for flow_hops in np.split(hops_by_flow, flow_offsets[1:-1]):
        links = hops.link[flow_hops]
        hop_index, positions = expand_groups(link_offsets, links)
        colliding_hops = hops_by_link[positions]
        pair_utilization = utilization[flow_hops][hop_index] + utilization[colliding_hops]
        other_flow = flow_index[colliding_hops]
        highest = np.zeros(len(flows))
        np.maximum.at(highest, other_flow, pair_utilization)
        worst = np.flatnonzero(pair_utilization == highest[other_flow])
        _, first_worst = np.unique(other_flow[worst], return_index=True)
        worst_links.append(links[hop_index[worst[first_worst]]])
        worst_links.append(links[[total_utilization[links].argmax()]])
    return np.concatenate(worst_links)


def _first_with_same_hash(hashes: IntArray, links: IntArray) -> IntArray:
    """Map each of `links` to the first with the same hash, and others to themselves."""
    _, first_index, inverse = np.unique(hashes[links], return_index=True, return_inverse=True)
    representative = np.arange(len(hashes))
    representative[links] = links[first_index[inverse]]
    return representative


def _round_loads(loads: FloatArray) -> FloatArray:
    """Round loads so that those that differ only by rounding errors are equal."""
    # Positive floats are ordered like their bits, so this rounds the mantissa.
    bits = loads.view(np.int64) + (1 << (_NOISY_BITS - 1))
    return (bits >> _NOISY_BITS << _NOISY_BITS).view(np.float64)


def _hash_hops(flow: IntArray, load: FloatArray) -> IntArray:
    """Hash each `(flow, load)`, such that sums of hashes distinguish sets."""
    hashes = flow.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    hashes ^= load.view(np.uint64)
    for factor in (0xBF58476D1CE4E5B9, 0x94D049BB133111EB):  # as SplitMix64 does
        hashes = (hashes ^ (hashes >> np.uint64(30))) * np.uint64(factor)
    return (hashes ^ (hashes >> np.uint64(31))).view(np.int64)
