"""Rounds and bytes of all-to-all, push, pull, neighbour exchange and barrier.

In the formulas, S is the buffer `size` per rank, n ≥ 1 is `num_ranks` and g is `per_node`, which
divides n. See `collectives.py` for the cost model and its limits.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.collectives import (
    CollectiveCost,
    num_doublings,
    num_hops,
)
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum, where
from rehearsal.units import Bytes, Count, Ratio


def pairwise_all_to_all(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a pairwise all-to-all.

    steps = n - 1, port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: each rank has one partner per round.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> pairwise_all_to_all(800.0, 8).port_bytes
    700.0
    """
    steps = num_ranks - 1
    return CollectiveCost(steps=steps, port_bytes=steps * size / num_ranks, wire_bytes=steps * size)


def direct_all_to_all(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a single-round all-to-all.

    steps = 1, port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: a rank can have n - 1 sends in flight.

    Source: derived above.

    >>> direct_all_to_all(800.0, 8).steps
    1
    """
    wire_bytes = (num_ranks - 1) * size
    return CollectiveCost(
        steps=minimum(num_ranks - 1, 1), port_bytes=wire_bytes / num_ranks, wire_bytes=wire_bytes
    )


def bruck_all_to_all(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of Bruck's all-to-all.

    steps = ⌈log₂ n⌉, port = B(n) / n · S, wire = B(n) S, B as in `num_hops`

    Assumes: in round k a rank sends the blocks whose distance has bit k set.

    Source: Bruck et al., Efficient Algorithms for All-to-All Communications in
        Multiport Message-Passing Systems, 1997 (from memory).

    >>> bruck_all_to_all(800.0, 8).port_bytes
    1200.0
    """
    wire_bytes = num_hops(num_ranks) * size
    return CollectiveCost(
        steps=num_doublings(num_ranks), port_bytes=wire_bytes / num_ranks, wire_bytes=wire_bytes
    )


def two_level_all_to_all(size: Bytes, num_ranks: Count, per_node: Count) -> CollectiveCost:
    """Cost of a hierarchical all-to-all, pairwise at both levels.

    steps = (g - 1) + (n / g - 1), port = ((g - 1) / g + (n / g - 1) g / n) S
    wire = n · port

    Assumes: blocks move to the receiver's local rank first, then across nodes.

    Source: derived above.

    >>> two_level_all_to_all(800.0, 8, per_node=4).port_bytes
    1000.0
    """
    num_nodes = num_ranks / per_node
    intra_node_fraction = (per_node - 1) / per_node
    inter_node_fraction = (num_nodes - 1) / num_nodes
    port_bytes = (intra_node_fraction + inter_node_fraction) * size
    return CollectiveCost(
        steps=per_node - 1 + num_nodes - 1, port_bytes=port_bytes, wire_bytes=num_ranks * port_bytes
    )


def server_exchange(
    size: Bytes, num_ranks: Count, num_servers: Count, *, is_colocated: bool
) -> CollectiveCost:
    """Cost of a push to m equal parameter-server shards, or of a pull from them.

    steps = 1, port = max(1, n / m) S, wire = n S; colocated, n - 1 for n and no 1

    Assumes: all sends are concurrent; colocated server j runs on worker j, so m ≤ n.

    Source: Li et al., Scaling Distributed Machine Learning with the Parameter Server,
        2014, for the roles (from memory); bytes derived above.

    >>> server_exchange(800.0, 8, num_servers=2, is_colocated=False).port_bytes
    3200.0
    """
    num_senders = where(is_colocated, num_ranks - 1, num_ranks)  # per server
    buffers_per_server = num_senders / num_servers
    port_bytes = where(is_colocated, buffers_per_server, maximum(1, buffers_per_server)) * size
    return CollectiveCost(
        steps=minimum(num_senders, 1), port_bytes=port_bytes, wire_bytes=num_senders * size
    )


def server_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of an all-reduce through one parameter server on a worker.

    steps = 2, port = wire = 2 (n - 1) S

    Assumes: all workers push concurrently, then pull concurrently.

    Source: twice `server_exchange`.

    >>> server_all_reduce(800.0, 8).port_bytes
    11200.0
    """
    return _round_trip_cost(server_exchange(size, num_ranks, 1, is_colocated=True))


def sharded_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of an all-reduce through a parameter-server shard on every worker.

    steps = 2, port = 2 (n - 1) / n · S, wire = 2 (n - 1) S

    Assumes: all workers push concurrently, then pull concurrently.

    Source: twice `server_exchange`.

    >>> sharded_all_reduce(800.0, 8).port_bytes
    1400.0
    """
    return _round_trip_cost(server_exchange(size, num_ranks, num_ranks, is_colocated=True))


def _round_trip_cost(cost: CollectiveCost) -> CollectiveCost:
    return CollectiveCost(
        steps=2 * cost.steps, port_bytes=2 * cost.port_bytes, wire_bytes=2 * cost.wire_bytes
    )


def neighbour_exchange(
    size: Bytes, num_ranks: Count, mean_sends: Ratio, max_sends: Count
) -> CollectiveCost:
    """Cost of an exchange between neighbours, with `size` bytes per send.

    steps = 1, port = most sends · S, wire = n · mean sends · S

    `mean_sends` is the mean per rank; `max_sends` is the maximum from or to one rank.

    Assumes: all sends are concurrent.

    Source: derived above.

    >>> neighbour_exchange(10.0, 8, mean_sends=2, max_sends=2).wire_bytes
    160.0
    """
    wire_bytes = num_ranks * mean_sends * size
    return CollectiveCost(
        steps=minimum(max_sends, 1), port_bytes=max_sends * size, wire_bytes=wire_bytes
    )


def dissemination_barrier(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a dissemination barrier, whose messages are empty.

    steps = ⌈log₂ n⌉, no bytes

    Assumes: every rank is notified of all others, directly or indirectly.

    Source: Hensgen, Finkel and Manber, Two Algorithms for Barrier Synchronization, 1988
        (from memory).

    >>> dissemination_barrier(0.0, 8).steps
    3
    """
    # Multiplying keeps the shape if `size` is an array.
    zero_bytes = 0 * size
    return CollectiveCost(
        steps=num_doublings(num_ranks), port_bytes=zero_bytes, wire_bytes=zero_bytes
    )
