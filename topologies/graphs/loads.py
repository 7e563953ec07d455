"""Loads of links from a whole matrix of traffic, without the route of every pair.

What splits evenly over paths forgets where it came from, so that all that goes to one
host is one flow that gathers on its way. A million pairs take as long as their
receivers do.
"""

from __future__ import annotations

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats, Integers, expand, sums
from rehearsal.topologies.graphs.paths import Moves, block_size, distances, moves
from rehearsal.topologies.graphs.wiring import Wiring

_PAIRS = 1 << 14  # routed at once, to bound memory


def link_loads(wiring: Wiring, ends: Integers, amounts: Floats) -> Floats:
    """Load of every link when pairs of hosts send.

    Args:
        wiring: network and routes.
        ends: rows of sender and receiver.
        amounts: of each pair; bytes, or a rate.

    Raises:
        CutError: failed links separate some pair.
    """
    network = wiring.network
    is_computed = network.layout is not None and network.num_switches > 0
    is_single = wiring.spread != "split" or wiring.paths == "dimension-order"
    if is_computed or is_single or wiring.failed:
        total = np.zeros(network.num_links)
        for first in range(0, len(ends), _PAIRS):
            part = slice(first, first + _PAIRS)
            total += wiring.routes(ends[part], bundled=True).loads(amounts[part], len(total))
        return total[wiring.representative]
    is_up_down = wiring.paths == "up-down"
    graph = moves(network, up_down=is_up_down)
    receivers, of = np.unique(ends[:, 1], return_inverse=True)
    total, block = np.zeros(network.num_links), block_size(graph)
    for first in range(0, len(receivers), block):
        mine = (of >= first) & (of < first + block)
        chunk = receivers[first : first + block] + is_up_down * network.num_nodes
        key = (of[mine] - first) * graph.num_states + ends[mine, 0]
        is_apart = ends[mine, 0] != ends[mine, 1]
        total += _gathered(graph, chunk, key[is_apart], amounts[mine][is_apart])
    return total


def _gathered(graph: Moves, ends: Integers, key: Integers, amount: Floats) -> Floats:
    """Loads from flows to some states, split evenly over the paths of fewest hops.

    Args:
        graph: the moves.
        ends: states to which flows go.
        key: place among `ends`, times the number of states, plus a flow's state.
        amount: of each flow.
    """
    found = distances(graph, ends)
    hops, paths = found.hops.ravel(), found.paths.ravel()
    total = np.zeros(int(graph.link.max(initial=-1)) + 1)
    while len(key):
        key, inverse = np.unique(key, return_inverse=True)
        amount = sums(inverse, amount, len(key))
        row, state = np.divmod(key, graph.num_states)
        of, place = expand(graph.after_start, state)
        move = graph.after[place]
        ahead = row[of] * graph.num_states + graph.target[move]
        is_nearer = hops[ahead] == hops[key[of]] - 1
        of, move, ahead = of[is_nearer], move[is_nearer], ahead[is_nearer]
        moved = amount[of] * paths[ahead] / paths[key[of]]
        total += sums(graph.link[move], moved, len(total))
        goes_on = hops[ahead] > 0
        key, amount = ahead[goes_on], moved[goes_on]
    return total
