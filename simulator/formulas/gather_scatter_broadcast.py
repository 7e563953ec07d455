"""Rounds and traffic of all-gather, reduce-scatter and the rooted collectives.

In the formulas, n ≥ 1 is `num_ranks` and S is the `size` of the unsharded buffer: the output of a
gather or all-gather, or the input of a scatter or reduce-scatter. See `collectives.py` for the cost
model and its limits.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.formulas.collectives import (
    CollectiveCost,
    num_doublings,
    num_hops,
    optimal_num_chunks,
)
from rehearsal.simulator.formulas.scalar_or_array import minimum
from rehearsal.units import Bytes, Count


def ring_pass(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of one pass around a ring: an all-gather or a reduce-scatter.

    steps = n - 1, port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: equal blocks.

    Source: nccl-tests doc/PERFORMANCE.md, AllGather and ReduceScatter; half of the
        all-reduce that the two make together.

    >>> ring_pass(800.0, 8).port_bytes
    700.0
    """
    steps = num_ranks - 1
    return CollectiveCost(steps=steps, port_bytes=steps * size / num_ranks, wire_bytes=steps * size)


def two_level_pass(size: Bytes, num_ranks: Count, per_node: Count) -> CollectiveCost:
    """Cost of an all-gather or a reduce-scatter with intra-node and inter-node rings.

    steps = (g - 1) + (n / g - 1), port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: each of a node's g ranks exchanges its own shard with the other nodes.

    Source: half of the hierarchical all-reduce that the two make together.

    >>> two_level_pass(800.0, 8, per_node=4).steps
    4.0
    """
    return replace(ring_pass(size, num_ranks), steps=per_node + num_ranks / per_node - 2)


def doubling_pass(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a recursive or Bruck all-gather, or a halving reduce-scatter.

    steps = ⌈log₂ n⌉, port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: n is a power of two, or Bruck's last round sends the remainder.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005; Bruck et al., 1997 (from memory).

    >>> doubling_pass(800.0, 8).steps
    3
    """
    wire_bytes = (num_ranks - 1) * size
    return CollectiveCost(
        steps=num_doublings(num_ranks), port_bytes=wire_bytes / num_ranks, wire_bytes=wire_bytes
    )


def direct_pass(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a single-round all-gather or reduce-scatter.

    steps = 1, port = (n - 1) / n · S, wire = (n - 1) S

    Assumes: a rank can have n - 1 sends in flight.

    Source: derived above.

    >>> direct_pass(800.0, 8).port_bytes
    700.0
    """
    wire_bytes = (num_ranks - 1) * size
    return CollectiveCost(
        steps=minimum(num_ranks - 1, 1), port_bytes=wire_bytes / num_ranks, wire_bytes=wire_bytes
    )


def binomial_tree(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a binomial broadcast or reduce.

    steps = ⌈log₂ n⌉, port = steps · S, wire = (n - 1) S

    Assumes: full buffers are sent, without pipelining.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> binomial_tree(1.0, 8).port_bytes
    3.0
    """
    steps = num_doublings(num_ranks)
    return CollectiveCost(steps=steps, port_bytes=steps * size, wire_bytes=(num_ranks - 1) * size)


def pipelined_chain(size: Bytes, num_ranks: Count, grain: Bytes) -> CollectiveCost:
    """Cost of a pipelined broadcast or reduce along a chain of ranks.

    steps = k + n - 2, port = steps / k · S, wire = (n - 1) S

    Assumes: each of k chunks (`optimal_num_chunks`) is forwarded while the next arrives.

    Source: derived above; the pipelined chain of NCCL's ring broadcast.

    >>> pipelined_chain(0.0, 8, grain=1.0).steps
    7
    """
    num_chunks = optimal_num_chunks(size, num_ranks - 2, grain)
    steps = (num_chunks + num_ranks - 2) * minimum(num_ranks - 1, 1)
    return CollectiveCost(
        steps=steps, port_bytes=steps * size / num_chunks, wire_bytes=(num_ranks - 1) * size
    )


def chain_over_nodes(
    size: Bytes, num_ranks: Count, num_nodes: Count, chunk_bytes: Bytes
) -> CollectiveCost:
    """Cost of a chain broadcast or reduce over m nodes with a fixed chunk size p.

    steps = n - 1, port = S + (m - 1) min(p, S), wire = (n - 1) S

    Assumes: store-and-forward between nodes, and cut-through within a node.

    Source: derived above; the ring broadcast of NCCL, whose pieces fill a step of its
        buffers.

    >>> chain_over_nodes(100.0, 16, 2, chunk_bytes=10.0).port_bytes
    110.0
    """
    has_peers = minimum(num_ranks - 1, 1)
    fill_bytes = (num_nodes - 1) * minimum(chunk_bytes, size)
    return CollectiveCost(
        steps=num_ranks - 1,
        port_bytes=has_peers * (size + fill_bytes),
        wire_bytes=(num_ranks - 1) * size,
    )


def scatter_all_gather(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a broadcast by a binomial scatter and a ring all-gather.

    steps = ⌈log₂ n⌉ + n - 1, port = 2 (n - 1) / n · S
    wire = (B(n) / n + n - 1) S, B as in `num_hops`

    Assumes: equal blocks.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> scatter_all_gather(800.0, 8).port_bytes
    1400.0
    """
    ring_steps = num_ranks - 1
    mean_hops = num_hops(num_ranks) / num_ranks
    return CollectiveCost(
        steps=num_doublings(num_ranks) + ring_steps,
        port_bytes=2 * ring_steps / num_ranks * size,
        wire_bytes=(mean_hops + ring_steps) * size,
    )


def binomial_gather(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a binomial gather or scatter.

    steps = ⌈log₂ n⌉, port = (n - 1) / n · S, wire = B(n) / n · S, B as in `num_hops`

    Assumes: the root's link is the busiest in every round.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> binomial_gather(800.0, 8).wire_bytes
    1200.0
    """
    block_bytes = size / num_ranks
    wire_bytes = num_hops(num_ranks) * block_bytes
    return CollectiveCost(
        steps=num_doublings(num_ranks),
        port_bytes=(num_ranks - 1) * block_bytes,
        wire_bytes=wire_bytes,
    )


def direct_gather(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a single-round gather or scatter.

    steps = 1, port = wire = (n - 1) / n · S

    Assumes: the root's link is the busiest.

    Source: derived above.

    >>> direct_gather(800.0, 8).wire_bytes
    700.0
    """
    wire_bytes = (num_ranks - 1) * size / num_ranks
    return CollectiveCost(
        steps=minimum(num_ranks - 1, 1), port_bytes=wire_bytes, wire_bytes=wire_bytes
    )
