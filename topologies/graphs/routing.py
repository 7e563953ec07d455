"""Routing: the fraction of each host pair's bytes that crosses each link.

`paths` selects the eligible paths: `shortest` by hop count, `up-down` in a tiered network, or
`dimension-order` on a grid. `spread` selects how they are used: `one` takes the path with the
lowest latency and then the lowest link index, `split` divides traffic by the rates of the paths
like adaptive routing, and `hashed` picks each next hop of each flow by a hash, like ECMP.

Regular topologies compute their routes in closed form. A pair that loses some paths to failed links
keeps the others. Other networks, and pairs that lose all their paths, use a breadth-first search.

Dimension-order routes finish one dimension before the next, which is deadlock-free on meshes. Along
a dimension that wraps around, they take the shorter direction. On a tie, `split` sends half each
way, `hashed` picks by the hash, and `one` ascends from even coordinates and descends from odd ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache
from typing import Literal, NamedTuple, get_args

import numpy as np
from numpy.typing import ArrayLike

from rehearsal.topologies.graphs.closed_form_routing import (
    MultipathPolicy,
    RouteBlock,
    RouteRequest,
    ecmp_index,
)
from rehearsal.topologies.graphs.network import GraphError, Network, PartitionError
from rehearsal.topologies.graphs.path_tracing import (
    PathSelection,
    RouteStep,
    route_short_pairs,
    walk_routes,
)
from rehearsal.topologies.graphs.path_weights import weigh_paths
from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    segment_sum,
)
from rehearsal.topologies.graphs.route_table import Routes, concat_routes
from rehearsal.topologies.graphs.shortest_paths import (
    UNREACHED,
    StateGraph,
    build_reduced_graph,
    build_state_graph,
    compute_distances,
    search_batch_size,
    state_graph_from_edges,
)

PathPolicy = Literal["shortest", "up-down", "dimension-order"]
_MAX_PAIRS_PER_BATCH = 1 << 12  # when rerouting, to bound memory
_MAX_FLOWS_PER_BATCH = 1 << 15  # when hashing, to bound memory
_MAX_TABULATED_NODES = 64
_FLOW_SHIFT = 40  # a flow's number goes into the bits above the seed


def compute_routes(  # noqa: PLR0913 - two arguments and six options
    network: Network,
    pairs: ArrayLike,
    *,
    paths: PathPolicy = "shortest",
    spread: MultipathPolicy = "split",
    seed: int = 0,
    flows: ArrayLike = (0,),
    failed: Iterable[int] = (),
    bundled: bool = False,
) -> Routes:
    """Route pairs of hosts. A host's route to itself has no links.

    Args:
        pairs: Rows of (sender, receiver).
        paths: The eligible paths. A pair whose dimension-order path has a failed link takes
            shortest paths instead.
        spread: How traffic uses the eligible paths.
        seed: Seed of the ECMP hash.
        flows: The numbers of the equal flows that carry a pair's bytes, each of which is hashed.
            It is one row for all pairs, or a row for each.
        failed: Links that are down.
        bundled: List only the links that represent bundles. See `bundle_representatives`.

    Raises:
        PartitionError: The failed links separate a pair.
        GraphError: The network does not support these options.
    """
    endpoints = np.asarray(pairs, np.int64).reshape(-1, 2)
    failed_links = tuple(sorted(set(failed)))
    check_routing(network, paths, spread, failed_links)
    if endpoints.size and not 0 <= endpoints.min() <= endpoints.max() < network.num_hosts:
        raise GraphError(f"host indices are 0 to {network.num_hosts - 1} in {network.name}")
    if spread == "hashed" and len(endpoints):
        flow_bits = np.atleast_2d(flows).astype(np.int64) << _FLOW_SHIFT
        seeds = flow_bits + seed % (1 << _FLOW_SHIFT)
        return _hash_flows(network, endpoints, seeds, paths, failed_links)
    selection = PathSelection(spread, np.zeros(len(endpoints), np.int64), *endpoints.T)
    routes = _route_single_flows(network, selection, paths, failed_links, bundled=bundled)
    if spread != "split" or not (failed_links or network.may_have_unequal_paths):
        return routes
    bundle_size = np.ones(network.num_links, np.int64)
    if bundled and network.layout is not None:
        bundle_size = _find_bundles(network, failed_links).size
    return weigh_paths(network, routes, bundle_size)


def _hash_flows(
    network: Network,
    endpoints: IntArray,
    seeds: IntArray,
    paths: PathPolicy,
    failed_links: tuple[int, ...],
) -> Routes:
    """Route each flow of each pair, and give every link its share of the pair's flows.

    Args:
        seeds: One column for each flow, and one row for all pairs or for each.
    """
    num_flows = seeds.shape[1]
    seeds = np.broadcast_to(seeds, (len(endpoints), num_flows))
    tables = []
    is_traced = np.ones(len(endpoints), bool)
    if network.layout is not None and network.num_switches and paths != "dimension-order":
        request = RouteRequest(endpoints[:, 0], endpoints[:, 1], "hashed", seeds, None)
        if not failed_links:
            return _hash_in_closed_form(network, request)
        is_traced = _find_affected_pairs(network, request, failed_links)
        tables.append(_hash_in_closed_form(network, request.for_pairs(np.flatnonzero(~is_traced))))

    # On other graphs and around failures, each flow is routed like a pair of its own.
    traced = np.flatnonzero(is_traced)
    batch_size = max(_MAX_FLOWS_PER_BATCH // num_flows, 1)
    for start in range(0, len(traced), batch_size):
        batch = traced[start : start + batch_size]
        sender, receiver = endpoints[batch].repeat(num_flows, 0).T
        selection = PathSelection("hashed", seeds[batch].ravel(), sender, receiver)
        flow_paths = _route_single_flows(network, selection, paths, failed_links, bundled=False)
        tables.append(_average_paths(flow_paths, num_flows, network.num_links))
    pair_of_route = np.argsort(is_traced, kind="stable")
    return concat_routes(tables).select(np.argsort(pair_of_route))


def _hash_in_closed_form(network: Network, request: RouteRequest) -> Routes:
    """Hash all flows of each pair at once, on intact tiers of switches."""
    assert network.layout is not None
    # The first route has no links, and is that of every host to itself.
    tables = [_steps_to_routes(network, 1, [])]
    route_index = np.zeros(len(request.sender), np.int64)
    num_routes = 1
    for pair, link, fraction in network.layout.iter_route_blocks(request):
        # The hosts' links come first, and all others have equal fractions, so those stay in place.
        link.sort()
        is_new = np.ones(link.shape, bool)
        is_new[:, 1:] = link[:, 1:] != link[:, :-1]
        starts = np.flatnonzero(is_new)
        offsets = np.append(0, np.cumsum(is_new.sum(1)))
        flows_per_link = np.diff(starts, append=link.size)
        fractions = np.tile(fraction, len(pair))[starts] * flows_per_link
        latency = network.latency[link] @ fraction
        tables.append(Routes(offsets, link.ravel()[starts], fractions, latency))
        route_index[pair] = num_routes + np.arange(len(pair))
        num_routes += len(pair)
    return concat_routes(tables).select(route_index)


def _average_paths(paths: Routes, num_flows: int, num_links: int) -> Routes:
    """Merge every `num_flows` consecutive paths into one route that uses them equally."""
    if num_flows == 1:
        return paths
    num_pairs = len(paths.latency) // num_flows
    first_ids = np.arange(num_pairs + 1) * num_links
    hop_ids = np.repeat(first_ids[:-1], np.diff(paths.offsets[::num_flows])) + paths.link
    ids, counts = np.unique(hop_ids, return_counts=True)
    latency = paths.latency.reshape(num_pairs, num_flows).mean(1)
    return Routes(np.searchsorted(ids, first_ids), ids % num_links, counts / num_flows, latency)


def _route_single_flows(
    network: Network,
    selection: PathSelection,
    paths: PathPolicy,
    failed_links: tuple[int, ...],
    *,
    bundled: bool,
) -> Routes:
    """Route one flow for each pair, whatever the rates of the links are."""
    if paths == "dimension-order":
        return _routes_in_dimension_order(network, selection, failed_links)
    if network.layout is None:
        # A node's graph blocks other links for each sender, so a table would serve only once.
        if not failed_links and (table := _route_all_pairs(network, selection.spread, paths)):
            return table.select(selection.sender * network.num_hosts + selection.receiver)
        return _routes_from_search(network, selection, failed_links, paths)
    spread, seed, sender, receiver = selection
    bundles = _find_bundles(network, failed_links)
    is_bundled = bundled and spread == "split"
    faulty = bundles.faulty if is_bundled else None
    request = RouteRequest(sender, receiver, spread, seed[:, None], faulty)
    closed_form_routes = _compute_closed_form_routes(network, request, bundles)
    if not failed_links:
        return closed_form_routes
    return _reroute_around_failures(network, request, closed_form_routes, failed_links, paths)


def _reroute_around_failures(
    network: Network,
    request: RouteRequest,
    closed_form_routes: Routes,
    failed_links: tuple[int, ...],
    paths: PathPolicy,
) -> Routes:
    """Replace the closed-form routes of the pairs whose paths cross failed links."""
    bundles = _find_bundles(network, failed_links)
    is_bundled = request.faulty is not None
    num_pairs = len(request.sender)
    needs_reroute = _find_affected_pairs(network, request, failed_links)
    route_sets = [closed_form_routes]
    rerouted = []
    affected = np.flatnonzero(needs_reroute & (network.num_switches > 0))
    for batch_start in range(0, len(affected), _MAX_PAIRS_PER_BATCH):
        batch = affected[batch_start : batch_start + _MAX_PAIRS_PER_BATCH]
        batch_request = request.for_pairs(batch)
        has_path, new_routes = _route_on_surviving_paths(
            network, batch_request, bundles, failed_links
        )
        route_sets.append(new_routes)
        rerouted.append(batch[has_path])
        needs_reroute[batch[has_path]] = False
    selection = _select_paths(request, needs_reroute)
    new_routes = _routes_from_search(network, selection, failed_links, paths)
    if is_bundled:
        keep = bundles.representative[new_routes.link] == new_routes.link
        offsets = np.append(0, np.cumsum(keep))[new_routes.offsets]
        new_routes = Routes(
            offsets, new_routes.link[keep], new_routes.fraction[keep], new_routes.latency
        )
    changed = np.concatenate([*rerouted, np.flatnonzero(needs_reroute)])
    # The new routes follow the original ones in the concatenated table.
    route_index = np.arange(num_pairs)
    route_index[changed] = num_pairs + np.arange(len(changed))
    return concat_routes([*route_sets, new_routes]).select(route_index)


def _find_affected_pairs(
    network: Network, request: RouteRequest, failed_links: tuple[int, ...]
) -> BoolArray:
    """Return a mask of the pairs that have a failed link on any of their closed-form paths."""
    assert network.layout is not None
    faulty = _find_bundles(network, failed_links).faulty
    is_affected = np.zeros(len(request.sender), bool)
    for block in network.layout.iter_route_blocks(request._replace(spread="split", faulty=faulty)):
        is_affected[block.pair] = np.isin(block.link, failed_links).any(1)
    return is_affected


def _select_paths(request: RouteRequest, is_selected: BoolArray) -> PathSelection:
    """Return the multipath policy for some pairs of a request."""
    selection = PathSelection(request.spread, request.seed[:, 0], request.sender, request.receiver)
    return selection.for_pairs(np.flatnonzero(is_selected))


def bundle_representatives(
    network: Network, spread: MultipathPolicy, failed: Iterable[int]
) -> IntArray:
    """Return, for each link, the link that stands for its bundle of parallel links.

    The links of a bundle have equal bandwidths, and equal loads under any traffic.
    """
    if network.layout is None or spread != "split":
        return np.arange(network.num_links)
    return _find_bundles(network, tuple(sorted(set(failed)))).representative


class _LinkBundles(NamedTuple):
    """The groups ("bundles") of parallel links that always carry equal loads.

    Fields:
        faulty: Failed and degraded links.
        representative: For each link, the link that stands for its bundle.
        size: Number of links that each link stands for.
        latency: Latency of each representative, summed over its bundle [s].
    """

    faulty: IntArray
    representative: IntArray
    size: IntArray
    latency: FloatArray


@lru_cache(maxsize=4)
def _find_bundles(network: Network, failed: tuple[int, ...]) -> _LinkBundles:
    assert network.layout is not None
    faulty = np.array([*failed, *network.degraded_links], np.int64)
    representative = network.layout.representatives(faulty)
    unequal = np.flatnonzero(network.bandwidth != network.bandwidth[representative])
    if len(unequal):  # a caller has replaced the bandwidths
        faulty = np.union1d(faulty, unequal)
        representative = network.layout.representatives(faulty)
    latency = segment_sum(representative, network.latency, network.num_links)
    size = np.bincount(representative, minlength=network.num_links)
    return _LinkBundles(faulty, representative, size, latency)


def _compute_closed_form_routes(
    network: Network, request: RouteRequest, bundles: _LinkBundles
) -> Routes:
    """Compute the closed-form routes of a regular topology, ignoring failures."""
    assert network.layout is not None
    blocks: list[RouteBlock] = list(network.layout.iter_route_blocks(request))
    link_latency = network.latency if request.faulty is None else bundles.latency
    offsets = np.zeros(len(request.sender) + 1, np.int64)
    for block in blocks:
        offsets[block.pair + 1] = len(block.fraction)
    np.cumsum(offsets, out=offsets)
    link = np.empty(offsets[-1], np.int64)
    traffic_fraction = np.empty(offsets[-1])
    latency = np.zeros(len(request.sender))
    for block in blocks:
        position = offsets[block.pair, None] + np.arange(len(block.fraction))
        link[position] = block.link
        traffic_fraction[position] = block.fraction
        hop_latency = link_latency[block.link]
        if (hop_latency == hop_latency[0]).all():
            hop_latency = hop_latency[:1]
        # Sorted, so that rounding does not depend on the direction of the route.
        latency[block.pair] = np.sort(hop_latency * block.fraction).sum(axis=1)
    return Routes(offsets, link, traffic_fraction, latency)


def _route_on_surviving_paths(
    network: Network, request: RouteRequest, bundles: _LinkBundles, failed_links: tuple[int, ...]
) -> tuple[BoolArray, Routes]:
    """Return a mask of the host pairs that keep a path despite failures, and their routes.

    One search serves all pairs: each pair's original paths get their own vertices, and all end in
    vertex 0. A link that stands for a bundle of parallel links is weighted by the bundle's fraction
    of the traffic that leaves its node in the healthy network.
    """
    sender, receiver = request.sender, request.receiver
    healthy_routes = _compute_closed_form_routes(network, request._replace(spread="split"), bundles)
    pair = np.repeat(np.arange(len(sender)), np.diff(healthy_routes.offsets))
    link = healthy_routes.link

    # Number the vertices: (pair + 1) · num_nodes + node is a pair's copy of a node, and 0 is the
    # common end. `np.unique` makes these ids consecutive.
    state_id_offset = (pair + 1) * network.num_nodes
    is_last = network.target[link] == receiver[pair]
    state_ids, source = np.unique(
        np.append(0, state_id_offset + network.source[link]), return_inverse=True
    )
    source = source[1:]
    target = np.searchsorted(
        state_ids, np.where(is_last, 0, state_id_offset + network.target[link])
    )

    # The search graph consists of the original paths without their failed links.
    is_healthy = ~np.isin(link, failed_links)
    edges = source[is_healthy], target[is_healthy], link[is_healthy]
    graph = state_graph_from_edges(network, state_ids % network.num_nodes, *edges)
    if request.faulty is not None:
        edge_weight = healthy_routes.fraction * bundles.size[link]
        edge_weight /= segment_sum(source, edge_weight, len(state_ids))[source]
        graph = replace(graph, weight=edge_weight[is_healthy])

    # Search back from the common end, and trace the routes of the senders that it reaches.
    distances = compute_distances(graph, np.zeros(1, np.int64))
    start = np.searchsorted(state_ids, (np.arange(len(sender)) + 1) * network.num_nodes + sender)
    has_path = distances.hops[0, start] != UNREACHED
    start = start[has_path]
    selection = _select_paths(request, has_path)
    steps = walk_routes(graph, distances, np.zeros_like(start), start, selection)
    new_routes = _steps_to_routes(network, len(start), steps)
    if request.faulty is not None:
        # The search gave the fraction of a whole bundle, but a route lists that of one link.
        fraction_per_link = new_routes.fraction / bundles.size[new_routes.link]
        new_routes = replace(new_routes, fraction=fraction_per_link)
    return has_path, new_routes


@lru_cache(maxsize=8)
def _route_all_pairs(network: Network, spread: MultipathPolicy, paths: PathPolicy) -> Routes | None:
    """Return all routes of a small connected graph, which cost little more than a few."""
    if spread == "hashed" or network.num_nodes > _MAX_TABULATED_NODES:
        return None
    sender, receiver = np.divmod(np.arange(network.num_hosts**2), network.num_hosts)
    selection = PathSelection(spread, np.zeros_like(sender), sender, receiver)
    try:
        return _routes_from_search(network, selection, (), paths)
    except PartitionError:  # the job may not need the hosts that are cut off
        return None


def _routes_from_search(
    network: Network, selection: PathSelection, failed_links: tuple[int, ...], paths: PathPolicy
) -> Routes:
    """Route on any graph by a breadth-first search from each receiver."""
    num_pairs = len(selection.sender)
    if not num_pairs:
        return _steps_to_routes(network, 0, [])
    up_down = paths == "up-down"
    graph, state, uplink, downlink = build_reduced_graph(
        network, up_down=up_down, failed=failed_links
    )
    remote = np.flatnonzero(selection.sender != selection.receiver)
    spread, _, sender, receiver = selection.for_pairs(remote)
    # An up/down path ends in the receiver's descending vertex.
    end_vertex = receiver + network.num_nodes if up_down else receiver
    start, end = state[sender], state[end_vertex]
    if spread == "hashed":
        # The hash depends on the hosts, so no two pairs can share a route.
        unique_index = inverse = np.arange(len(remote))
    else:  # pairs between the same two switches take the same paths
        state_pair_id = start * graph.num_states + end
        _, unique_index, inverse = np.unique(state_pair_id, return_index=True, return_inverse=True)
    selection = selection.for_pairs(remote[unique_index])
    try:
        steps = _find_route_steps(graph, start[unique_index], end[unique_index], selection)
    except _UnreachableError as error:
        raise _build_partition_error(
            network, failed_links, error.args[0], up_down=up_down
        ) from None
    switch_routes = _steps_to_routes(network, len(unique_index), steps).select(inverse)
    pair = np.repeat(remote, np.diff(switch_routes.offsets))
    steps = [(pair, switch_routes.link, switch_routes.fraction)]
    for link in (uplink[sender], downlink[receiver]):
        with_link = np.flatnonzero(link >= 0)
        steps.append((remote[with_link], link[with_link], np.ones(len(with_link))))
    return _steps_to_routes(network, num_pairs, steps)


class _UnreachableError(Exception):
    """Raised when a pair has no path. The argument is its receiver."""


def _find_route_steps(
    graph: StateGraph, start: IntArray, end: IntArray, selection: PathSelection
) -> list[RouteStep]:
    """Return the hops of the shortest paths from each `start` vertex to its `end` vertex."""
    # Pairs that are at most two hops apart need no search.
    remote = np.flatnonzero(start != end)
    is_short, short_steps = route_short_pairs(
        graph, start[remote], end[remote], selection.for_pairs(remote)
    )
    steps = [(remote[pair_index], links, fractions) for pair_index, links, fractions in short_steps]

    # The others need one search per destination. Batches bound the size of the distance arrays.
    long_pairs = remote[~is_short]
    destinations, destination_index = np.unique(end[long_pairs], return_inverse=True)
    batch_size = search_batch_size(graph)
    for batch_start in range(0, len(destinations), batch_size):
        in_batch = destination_index // batch_size == batch_start // batch_size
        batch_pairs = long_pairs[in_batch]
        destination_offset = destination_index[in_batch] - batch_start
        batch_destinations = destinations[batch_start : batch_start + batch_size]
        distances = compute_distances(
            graph, batch_destinations, (destination_offset, start[batch_pairs])
        )
        hops = distances.hops[destination_offset, start[batch_pairs]]
        unreachable = batch_pairs[hops == UNREACHED]
        if len(unreachable):
            raise _UnreachableError(int(selection.receiver[unreachable[0]]))
        batch_steps = walk_routes(
            graph,
            distances,
            destination_offset,
            start[batch_pairs],
            selection.for_pairs(batch_pairs),
        )
        steps += [(batch_pairs[pair], link, fraction) for pair, link, fraction in batch_steps]
    return steps


def _steps_to_routes(network: Network, num_pairs: int, steps: list[RouteStep]) -> Routes:
    """Merge unordered `(pair, link, traffic fraction)` hops into `Routes`."""
    empty = np.zeros(0, np.int64)
    pair = np.concatenate([empty, *(step[0] for step in steps)])
    link = np.concatenate([empty, *(step[1] for step in steps)])
    step_fraction = np.concatenate([np.zeros(0), *(step[2] for step in steps)])
    pair_link_id, inverse = np.unique(pair * network.num_links + link, return_inverse=True)
    traffic_fraction = segment_sum(inverse, step_fraction, len(pair_link_id))
    pair, link = np.divmod(pair_link_id, max(network.num_links, 1))
    offsets = np.zeros(num_pairs + 1, np.int64)
    np.cumsum(np.bincount(pair, minlength=num_pairs), out=offsets[1:])
    weighted_latency = traffic_fraction * network.latency[link]
    return Routes(offsets, link, traffic_fraction, segment_sum(pair, weighted_latency, num_pairs))


def _routes_in_dimension_order(
    network: Network, selection: PathSelection, failed: tuple[int, ...]
) -> Routes:
    """Route in dimension order, falling back to shortest paths around failures."""
    sender = selection.sender
    steps = list(_iter_dimension_order_steps(network, selection))
    routes = _steps_to_routes(network, len(sender), steps)
    pair = np.repeat(np.arange(len(sender)), np.diff(routes.offsets))
    affected = np.unique(pair[np.isin(routes.link, failed)])
    if not len(affected):
        return routes
    detours = _routes_from_search(network, selection.for_pairs(affected), failed, "shortest")
    route_index = np.arange(len(sender))
    route_index[affected] = len(sender) + np.arange(len(affected))
    return concat_routes([routes, detours]).select(route_index)


def check_routing(
    network: Network, paths: PathPolicy, spread: MultipathPolicy, failed: tuple[int, ...]
) -> None:
    """Raise a `GraphError` unless the network supports these options of `compute_routes`."""
    if paths not in get_args(PathPolicy) or spread not in get_args(MultipathPolicy):
        raise GraphError(
            f"unknown routing paths = {paths!r}, spread = {spread!r}; allowed"
            f" paths: {', '.join(get_args(PathPolicy))}; allowed spread:"
            f" {', '.join(get_args(MultipathPolicy))}"
        )
    if failed and not 0 <= min(failed) <= max(failed) < network.num_links:
        raise GraphError(f"link indices are 0 to {network.num_links - 1} in {network.name}")
    if paths == "up-down" and not network.levels:
        raise GraphError(f"up-down routing requires switch tiers, and {network.name} has none")
    if paths == "dimension-order" and not network.shape:
        raise GraphError(f"dimension-order routing requires a torus or mesh, not {network.name}")


def _build_partition_error(
    network: Network, failed: tuple[int, ...], target: int, *, up_down: bool
) -> PartitionError:
    """Build a `PartitionError` that names the hosts which failed links have cut off."""
    graph = build_state_graph(network, up_down=up_down, failed=failed)
    hosts = np.arange(network.num_hosts)
    end = np.array([target + (network.num_nodes if up_down else 0)])
    is_unreachable = compute_distances(graph, end).hops[0, hosts] == UNREACHED
    is_unreachable[target] = False
    is_smaller = 2 * int(is_unreachable.sum()) <= len(hosts)
    isolated_hosts = np.flatnonzero(is_unreachable if is_smaller else ~is_unreachable).tolist()
    names = ", ".join(network.labels[host] for host in isolated_hosts)
    other_side = network.labels[target] if is_smaller else "the other hosts"
    routing_note = " over up-down paths" if up_down else ""
    cause = f"{network.name} is partitioned by {format_failed_links(failed)}"
    consequence = f"{names} cannot reach {other_side}{routing_note}"
    return PartitionError(f"{cause}: {consequence}", isolated_hosts)


def format_failed_links(failed: Iterable[int]) -> str:
    """Format the number of failed cables, counting both directions as one.

    >>> format_failed_links([2, 3])
    '1 failed link'
    """
    num_cables = len({link // 2 for link in failed})
    noun = "link" if num_cables == 1 else "links"
    return f"{num_cables} failed {noun}"


def _iter_dimension_order_steps(network: Network, selection: PathSelection) -> Iterator[RouteStep]:
    """Yield the hops of all routes on a torus, mesh or hypercube."""
    # A grid has no switches, so its states are its hosts. Neighbours share exactly one cable.
    graph = build_reduced_graph(network, up_down=False, failed=()).graph
    start = selection.sender
    for axis, size in enumerate(network.shape):
        stride = int(np.prod(network.shape[axis + 1 :]))
        coord = start // stride % size
        offset = selection.receiver // stride % size - coord
        ascending = (offset > 0).astype(np.float64)  # the fraction of each pair's bytes
        if network.wraps and size > 2:
            excess = 2 * (offset % size) - size
            ascending = np.where(excess == 0, _break_ties(selection, start, coord), excess < 0)
        end = start + offset * stride
        for direction, fraction in ((1, ascending), (-1, 1 - ascending)):
            pair = np.flatnonzero((offset != 0) & (fraction > 0))
            node = start[pair]
            while len(pair):
                position = node // stride % size
                next_node = node + ((position + direction) % size - position) * stride
                yield pair, graph.link[graph.edges_between(node, next_node)[1]], fraction[pair]
                in_transit = next_node != end[pair]
                pair = pair[in_transit]
                node = next_node[in_transit]
        start = end


def _break_ties(selection: PathSelection, node: IntArray, coord: IntArray) -> ArrayLike:
    """Return the fraction of each pair's bytes that ascends if both ways are equally long."""
    spread, seed, sender, receiver = selection
    if spread == "hashed":
        return ecmp_index(2, (seed, sender, receiver, node))
    return 0.5 if spread == "split" else 1 - coord % 2
