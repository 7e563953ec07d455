"""Reduction in the network: what reaches a switch is added up and sent on once.

The routes of a group have to form a tree. Its root is in the middle: a link leads up
where fewer of the group are behind it than ahead. Every link of the tree then carries
a message once, however many ranks are behind it: the first of them has it on its
route, the others only the part below. On a star that is each host's own link.
"""

from __future__ import annotations

import numpy as np

from rehearsal.simulator.engines.network.router import Router
from rehearsal.topologies.graphs.network import GraphError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.graphs.routing import Routes


def reduction_tree_routes(
    router: Router, endpoints: IntArray, sender: IntArray, receiver: IntArray
) -> Routes:
    """Return the routes of sends to and from a reducing switch, group by group.

    A group's routes must form a tree. Its root is in the middle: a link leads up if fewer ranks are
    behind it than ahead. Each link carries a message once, so only the first rank behind it has it
    on its route. On a star, that is each host's own link.

    Assumes: half of a route's latency lies on each side of the switch.

    Raises:
        GraphError: A group's routes form no tree, or a send is between two ranks.
    """
    switch = endpoints.shape[1]
    if np.any((sender == switch) == (receiver == switch)):
        raise GraphError("in-network reduction only sends to or from the switch")
    links: list[list[int]] = []
    latency: list[FloatArray] = []
    rank = np.where(sender == switch, receiver, sender)
    for group in endpoints:
        uplinks, downlinks, root_latency = _tree_branches(router, group)
        sends = zip(rank.tolist(), (sender == switch).tolist(), strict=True)
        links += [downlinks[rank] if is_downward else uplinks[rank] for rank, is_downward in sends]
        latency.append(root_latency[rank])
    offsets = np.cumsum([0, *map(len, links)])
    link = np.array([link for route in links for link in route], np.int64)
    return Routes(offsets, link, np.ones(len(link)), np.concatenate(latency))


def _tree_branches(
    router: Router, group: IntArray
) -> tuple[list[list[int]], list[list[int]], FloatArray]:
    """Return each rank's uplinks and downlinks, and its latency to the root.

    The routes to and from the first rank determine the tree.
    """
    num_ranks, first_endpoint = len(group), np.full(len(group), group[0])
    from_first, to_first = (
        np.stack([first_endpoint, group], 1),
        np.stack([group, first_endpoint], 1),
    )
    to_next = np.stack([group, np.roll(group, -1)], 1)
    routes = router.routes(np.concatenate([from_first, to_first, to_next]))
    link_sets = [set(routes.for_pair(pair)[0].tolist()) for pair in range(3 * num_ranks)]
    outbound, inbound, neighbour_routes = (
        link_sets[part * num_ranks : (part + 1) * num_ranks] for part in range(3)
    )
    for rank, link_set in enumerate(neighbour_routes):
        next_rank = (rank + 1) % num_ranks
        up, down = inbound[rank] - inbound[next_rank], outbound[next_rank] - outbound[rank]
        if link_set != up | down or np.any(routes.fraction != 1):
            raise GraphError(
                "in-network reduction needs switches in a tree: the routes of "
                f"endpoints {group[rank]} and {group[next_rank]} do not go through one; "
                "choose another algorithm, or single-path routing"
            )
    inbound_counts = _count_link_uses(inbound)  # ranks that reach the first one over a link
    outbound_counts = _count_link_uses(outbound)
    up = {link for link, count in inbound_counts.items() if 2 * count <= num_ranks}
    up |= {link for link, count in outbound_counts.items() if 2 * count > num_ranks}
    uplinks: list[list[int]] = [[] for _ in group]
    downlinks: list[list[int]] = [[] for _ in group]
    _assign_links(uplinks, up, inbound_counts, inbound, is_on_route=True)
    _assign_links(uplinks, up, outbound_counts, outbound, is_on_route=False)
    down_links = (set(inbound_counts) | set(outbound_counts)) - up
    _assign_links(downlinks, down_links, outbound_counts, outbound, is_on_route=True)
    _assign_links(downlinks, down_links, inbound_counts, inbound, is_on_route=False)
    # Half of the mean one-way latency; the first rank gets the mean of the others.
    root_latency = (routes.latency[num_ranks : 2 * num_ranks] + routes.latency[:num_ranks]) / 4
    root_latency[0] = root_latency[1:].mean() if num_ranks > 1 else 0.0
    return uplinks, downlinks, root_latency


def _count_link_uses(link_sets: list[set[int]]) -> dict[int, int]:
    counts: dict[int, int] = {}
    for link_set in link_sets:
        for link in link_set:
            counts[link] = counts.get(link, 0) + 1
    return counts


def _assign_links(
    branches: list[list[int]],
    candidates: set[int],
    use_counts: dict[int, int],
    link_sets: list[set[int]],
    *,
    is_on_route: bool,
) -> None:
    """Assign each candidate link to the first rank on its far side from the root."""
    for link in sorted(candidates & set(use_counts)):
        owner = next(
            rank for rank, link_set in enumerate(link_sets) if (link in link_set) == is_on_route
        )
        branches[owner].append(link)
