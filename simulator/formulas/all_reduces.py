"""Communication rounds and bytes sent by each all-reduce algorithm.

In the formulas, S is the buffer `size` per rank, n ≥ 1 is `num_ranks`, g is `per_node` (which
divides n), m is `num_nodes`, and k is the number of pipeline chunks, set by the bandwidth-delay
product `grain`. [x] is 1 if x holds, else 0. `collectives.py` defines steps, port and wire bytes,
and the model's limits.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.formulas.collectives import (
    CollectiveCost,
    num_doublings,
    optimal_num_chunks,
)
from rehearsal.simulator.formulas.scalar_or_array import floor, log2, minimum, where
from rehearsal.units import Bytes, Count


def ring_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of an all-reduce on one or more rings.

    steps = 2 (n - 1), port = 2 (n - 1) / n · S, wire = 2 (n - 1) S

    Assumes: the rings run concurrently and split the buffer evenly.

    Source: nccl-tests doc/PERFORMANCE.md, AllReduce.

    >>> ring_all_reduce(800.0, 8).port_bytes
    1400.0
    """
    steps = 2 * (num_ranks - 1)
    return CollectiveCost(steps=steps, port_bytes=steps * size / num_ranks, wire_bytes=steps * size)


def two_level_all_reduce(size: Bytes, num_ranks: Count, per_node: Count) -> CollectiveCost:
    """Cost of a hierarchical all-reduce with intra-node and inter-node rings.

    steps = 2 (g - 1) + 2 (n / g - 1), port = 2 (n - 1) / n · S, wire = 2 (n - 1) S

    Assumes: an intra-node reduce-scatter, an inter-node all-reduce of the shards, and an intra-node
    all-gather.

    Source: Mikami et al., Massively Distributed SGD, 2018, 2D-torus all-reduce; the
        bytes telescope, (g - 1) / g + (n / g - 1) / n = (n - 1) / n (from memory).

    >>> two_level_all_reduce(800.0, 8, per_node=4).steps
    8.0
    """
    steps = 2 * (per_node - 1) + 2 * (num_ranks / per_node - 1)
    wire_bytes = 2 * (num_ranks - 1) * size
    return CollectiveCost(steps=steps, port_bytes=wire_bytes / num_ranks, wire_bytes=wire_bytes)


def torus_all_reduce(size: Bytes, num_ranks: Count, columns: Count) -> CollectiveCost:
    """Cost of an all-reduce along the rows, columns and rows of a 2D torus.

    As `two_level_all_reduce`, with a row for a node.

    Assumes: the row and column phases run in sequence; `columns` divides n.

    Source: Mikami et al., Massively Distributed SGD, 2018 (from memory).

    >>> torus_all_reduce(800.0, 12, columns=3).steps
    10.0
    """
    return two_level_all_reduce(size, num_ranks, columns)


def tree_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a binomial reduce followed by a binomial broadcast.

    steps = 2 ⌈log₂ n⌉, port = steps · S, wire = 2 (n - 1) S

    Assumes: full buffers are sent, without pipelining.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005, section on reduce and broadcast (from memory).

    >>> tree_all_reduce(1.0, 8).port_bytes
    6.0
    """
    steps = 2 * num_doublings(num_ranks)
    return CollectiveCost(
        steps=steps, port_bytes=steps * size, wire_bytes=2 * (num_ranks - 1) * size
    )


def double_tree_all_reduce(size: Bytes, num_ranks: Count, grain: Bytes) -> CollectiveCost:
    """Cost of a pipelined double-binary-tree all-reduce.

    steps = 2 (k + h - 1 + [3/2 · 2^h ≤ n < 2^(h+1) - 1]), h = ⌊log₂ n⌋
    port = (2 (k + h) - 3 + [n ≥ 3/2 · 2^h]) S / k, wire = 2 (n - 1) S

    Assumes: each tree carries k chunks of S / (2k), see `double_tree_chunks`.

    Source: Sanders, Speck and Träff, Two-tree algorithms for full bandwidth broadcast,
        reduction and scan, 2009 (from memory); rounds and bytes derived above.

    >>> double_tree_all_reduce(0.0, 8, grain=1.0).steps
    6
    """
    num_chunks = double_tree_chunks(size, num_ranks, grain)
    extra_level = _has_extra_level(num_ranks)
    num_rounds = num_chunks + floor(log2(num_ranks)) - 1
    is_perfect = where(num_ranks + 1 == 2 * _floor_power_of_two(num_ranks), 1, 0)
    has_peers = minimum(num_ranks - 1, 1)  # a single rank sends nothing
    return CollectiveCost(
        steps=2 * (num_rounds + extra_level - is_perfect) * has_peers,
        port_bytes=(2 * num_rounds - 1 + extra_level) * has_peers * size / num_chunks,
        wire_bytes=2 * (num_ranks - 1) * size,
    )


def nvls_tree_all_reduce(
    size: Bytes, num_ranks: Count, per_node: Count, grain: Bytes
) -> CollectiveCost:
    """Cost of an NVLS-tree all-reduce: reduction in nodes, double tree across them.

    steps = 2 [g > 1] + those of two trees for S / g over n / g ranks
    port = 2 (g - 1) / g · S + that of the trees, wire = 2 (n - 1) S

    Assumes: as `double_tree_all_reduce`; a node's ranks exchange what its switch would reduce.

    Source: NVLS tree of NVIDIA/nccl v2.30.7, src/graph/connect.cc; derived above.

    >>> nvls_tree_all_reduce(800.0, 16, per_node=8, grain=1e9).steps
    4.0
    """
    tree_cost = double_tree_all_reduce(size / per_node, num_ranks / per_node, grain)
    num_local_peers = per_node - 1
    wire_bytes = 2 * (num_ranks - 1) * size
    return CollectiveCost(
        steps=2 * minimum(num_local_peers, 1) + tree_cost.steps,
        port_bytes=2 * num_local_peers / per_node * size + tree_cost.port_bytes,
        wire_bytes=wire_bytes,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class TwoLevelCost:
    """The cost of an all-reduce with an intra-node and an inter-node level.

    Attributes:
        intra_node_bytes: Bytes that a rank sends in its node, or that its switch reduces.
        inter_node_bytes: Bytes of the busiest node, over all its NICs.
    """

    intra_node_steps: Count
    intra_node_bytes: Bytes
    inter_node_steps: Count
    inter_node_bytes: Bytes


def nccl_tree_cost(size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes) -> TwoLevelCost:
    """Cost of NCCL's tree all-reduce: a chain per node, a double tree across nodes.

    steps = 2 (g - 1), port = 2 S [g > 1], and two trees over m nodes for S

    Assumes: chunks are pipelined, so the slower level sets the rate.

    Source: latency of a tree in NVIDIA/nccl v2.30.7, src/graph/tuning.cc.

    >>> nccl_tree_cost(0.0, 8, 8, grain=1.0).intra_node_steps
    14
    """
    tree_cost = double_tree_all_reduce(size, num_nodes, grain)
    return TwoLevelCost(
        intra_node_steps=2 * (per_node - 1),
        intra_node_bytes=2 * minimum(per_node - 1, 1) * size,
        inter_node_steps=tree_cost.steps,
        inter_node_bytes=tree_cost.port_bytes,
    )


def hierarchical_ring_cost(
    size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes
) -> TwoLevelCost:
    """Cost of an all-reduce with a ring per node and an inter-node ring per shard.

    steps = 2 (g - 1) and 2 (m - 1), bytes = 2 (g - 1) / g · S and 2 (m - 1) / m · S

    Assumes: the levels run in sequence without pipelining, so `grain` is unused.

    Source: Mikami et al., Massively Distributed SGD, 2018, 2D-torus all-reduce.

    >>> hierarchical_ring_cost(800.0, 4, 2, grain=1.0).inter_node_bytes
    800.0
    """
    del grain
    return TwoLevelCost(
        intra_node_steps=2 * (per_node - 1),
        intra_node_bytes=2 * (per_node - 1) / per_node * size,
        inter_node_steps=2 * (num_nodes - 1),
        inter_node_bytes=2 * (num_nodes - 1) / num_nodes * size,
    )


def nvls_tree_cost(size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes) -> TwoLevelCost:
    """Cost of an all-reduce with a reducing switch per node and a double tree.

    steps = 2 [g > 1], added = S [g > 1], and two trees over m nodes for S

    Assumes: chunks are pipelined, so the slower level sets the rate.

    Source: NVLS tree of NVIDIA/nccl v2.30.7, src/graph/tuning.cc.

    >>> nvls_tree_cost(0.0, 8, 8, grain=1.0).intra_node_steps
    2
    """
    tree_cost = double_tree_all_reduce(size, num_nodes, grain)
    has_local_peers = minimum(per_node - 1, 1)
    return TwoLevelCost(
        intra_node_steps=2 * has_local_peers,
        intra_node_bytes=has_local_peers * size,
        inter_node_steps=tree_cost.steps,
        inter_node_bytes=tree_cost.port_bytes,
    )


def double_tree_chunks(size: Bytes, num_ranks: Count, grain: Bytes) -> Count:
    """Number of pipeline chunks in each tree of a double binary tree.

    k as in `optimal_num_chunks`, f = h - 3/2 + [n ≥ 3/2 · 2^h] / 2, h = ⌊log₂ n⌋

    Assumes: as `double_tree_all_reduce`.

    Source: derived above: the time is 2 k α + 2 f S / (k · bandwidth), and a constant.

    >>> double_tree_chunks(1600.0, 12, grain=1.0)
    57
    """
    fill_steps = floor(log2(num_ranks)) - (3 - _has_extra_level(num_ranks)) / 2
    return optimal_num_chunks(size, fill_steps, grain)


def doubling_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a recursive-doubling all-reduce.

    steps = log₂ p + 2 [n > p], p the largest power of two up to n
    port = steps · S, wire = (p log₂ p + 2 (n - p)) S

    Assumes: each excess rank first reduces into a partner, which returns the result.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> doubling_all_reduce(1.0, 6).wire_bytes
    12.0
    """
    power_of_two = _floor_power_of_two(num_ranks)
    num_excess_ranks = num_ranks - power_of_two
    num_rounds = floor(log2(num_ranks))
    steps = num_rounds + 2 * minimum(num_excess_ranks, 1)
    return CollectiveCost(
        steps=steps,
        port_bytes=steps * size,
        wire_bytes=(power_of_two * num_rounds + 2 * num_excess_ranks) * size,
    )


def halving_doubling_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of Rabenseifner's all-reduce: recursive halving, then doubling.

    steps = 2 log₂ p + 2 [n > p], p the largest power of two up to n
    port = (2 (p - 1) / p + 2 [n > p]) S, wire = 2 (p - 1 + n - p) S = 2 (n - 1) S

    Assumes: each excess rank first reduces into a partner, which returns the result.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> halving_doubling_all_reduce(1.0, 4).port_bytes
    1.5
    """
    power_of_two = _floor_power_of_two(num_ranks)
    excess_steps = 2 * minimum(num_ranks - power_of_two, 1)
    steps = 2 * floor(log2(num_ranks)) + excess_steps
    buffers_per_port = 2 * (power_of_two - 1) / power_of_two + excess_steps
    return CollectiveCost(
        steps=steps, port_bytes=buffers_per_port * size, wire_bytes=2 * (num_ranks - 1) * size
    )


def in_network_all_reduce(size: Bytes, num_ranks: Count, grain: Bytes) -> CollectiveCost:
    """Cost of an all-reduce that the switch performs, as in SHARP.

    steps = k + 1, port = (k + 1) / k · S, wire = 2 n S

    Assumes: one of the k chunks returns while the next is sent; the switch reduces at line rate.

    Source: Graham et al., Scalable Hierarchical Aggregation Protocol (SHARP), 2016
        (from memory); rounds derived above.

    >>> in_network_all_reduce(0.0, 8, grain=1.0).steps
    2
    """
    num_chunks = optimal_num_chunks(size, 1, grain)
    has_peers = minimum(num_ranks - 1, 1)  # a single rank sends nothing
    steps = (num_chunks + 1) * has_peers
    return CollectiveCost(
        steps=steps,
        port_bytes=steps * size / num_chunks,
        wire_bytes=2 * num_ranks * size * has_peers,
    )


def _floor_power_of_two(num_ranks: Count) -> Count:
    return 2 ** floor(log2(num_ranks))


def _has_extra_level(num_ranks: Count) -> Count:
    """Return 1 if the double binary tree needs an extra level, n ≥ 3/2 · 2^⌊log₂ n⌋."""
    return where(3 * _floor_power_of_two(num_ranks) <= 2 * num_ranks, 1, 0)
