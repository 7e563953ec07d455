"""How much does an all-reduce send, by each algorithm?

See `collectives.py` for what the three numbers of a cost are,
and for the limits.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.cost_models.formulas.collectives import (
    CollectiveCost,
    num_doublings,
    num_pieces,
)
from rehearsal.simulator.cost_models.formulas.elementwise import floor, log2, minimum, where
from rehearsal.topologies.units import Bytes, Count


def ring_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of an all-reduce in rings that share the buffer.

    steps = 2 (n - 1), port = 2 (n - 1) / n · S, wire = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].

    Assumes: ring i has an equal part of the buffer; all rings go at once.

    Source: nccl-tests doc/PERFORMANCE.md, AllReduce.

    >>> ring_all_reduce(800.0, 8).port_bytes
    1400.0
    """
    steps = 2 * (num_ranks - 1)
    return CollectiveCost(steps=steps, port_bytes=steps * size / num_ranks, wire_bytes=steps * size)


def two_level_all_reduce(size: Bytes, num_ranks: Count, per_node: Count) -> CollectiveCost:
    """Cost of an all-reduce by rings inside nodes and across them.

    steps = 2 (g - 1) + 2 (n / g - 1), port = 2 (n - 1) / n · S, wire = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        per_node: g, ranks in a node; divides n [1].

    Assumes: reduce-scatter inside nodes (rows), all-reduce of shards across nodes
        (columns), all-gather inside.

    Source: Mikami et al., Massively Distributed SGD, 2018, 2D-torus all-reduce; the
        bytes telescope, (g - 1) / g + (n / g - 1) / n = (n - 1) / n (from memory).

    >>> two_level_all_reduce(800.0, 8, per_node=4).steps
    8.0
    """
    steps = 2 * (per_node - 1) + 2 * (num_ranks / per_node - 1)
    wire = 2 * (num_ranks - 1) * size
    return CollectiveCost(steps=steps, port_bytes=wire / num_ranks, wire_bytes=wire)


def torus_all_reduce(size: Bytes, num_ranks: Count, columns: Count) -> CollectiveCost:
    """Cost of an all-reduce along rows, then columns, then rows of a torus.

    As `two_level_all_reduce`, with a row for a node.

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        columns: g, ranks in a row; divides n [1].

    Assumes: one ring of a row or column at a time.

    Source: Mikami et al., Massively Distributed SGD, 2018 (from memory).

    >>> torus_all_reduce(800.0, 12, columns=3).steps
    10.0
    """
    return two_level_all_reduce(size, num_ranks, columns)


def tree_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a binomial reduce followed by a binomial broadcast.

    steps = 2 ⌈log₂ n⌉, port = steps · S, wire = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].

    Assumes: whole buffers, no pipeline.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005, section on reduce and broadcast (from memory).

    >>> tree_all_reduce(1.0, 8).port_bytes
    6.0
    """
    steps = 2 * num_doublings(num_ranks)
    return CollectiveCost(
        steps=steps, port_bytes=steps * size, wire_bytes=2 * (num_ranks - 1) * size
    )


def two_tree_all_reduce(size: Bytes, num_ranks: Count, grain: Bytes) -> CollectiveCost:
    """Cost of a double-binary-tree all-reduce, in pieces.

    steps = 2 (k + h - 1 + [3/2 · 2^h ≤ n < 2^(h+1) - 1]), h = ⌊log₂ n⌋
    port = (2 (k + h) - 3 + [n ≥ 3/2 · 2^h]) S / k, wire = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        grain: sets the number of pieces k, see `two_tree_pieces` [B].

    Assumes: k pieces of S / (2k) in each tree, as in
        `rehearsal.simulator.cost_models.collectives.pipelines`.

    Source: Sanders, Speck and Träff, Two-tree algorithms for full bandwidth broadcast,
        reduction and scan, 2009 (from memory); rounds and bytes derived above.

    >>> two_tree_all_reduce(0.0, 8, grain=1.0).steps
    6
    """
    pieces = two_tree_pieces(size, num_ranks, grain)
    more, rounds = _has_half_more(num_ranks), pieces + floor(log2(num_ranks)) - 1
    is_perfect = where(num_ranks + 1 == 2 * _largest_power(num_ranks), 1, 0)
    others = minimum(num_ranks - 1, 1)  # nothing is sent by one rank alone
    return CollectiveCost(
        steps=2 * (rounds + more - is_perfect) * others,
        port_bytes=(2 * rounds - 1 + more) * others * size / pieces,
        wire_bytes=2 * (num_ranks - 1) * size,
    )


def switch_tree_all_reduce(
    size: Bytes, num_ranks: Count, per_node: Count, grain: Bytes
) -> CollectiveCost:
    """Cost of an all-reduce that nodes add inside, and two trees between them.

    steps = 2 [g > 1] + those of two trees for S / g over n / g ranks
    port = 2 (g - 1) / g · S + that of the trees, wire = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        per_node: g, ranks in a node; divides n [1].
        grain: sets the number of pieces, see `two_tree_pieces` [B].

    Assumes: what `two_tree_all_reduce` does; ranks of a node send to each other what
        its switch adds, where it can.

    Source: NVLS tree of NVIDIA/nccl v2.30.7, src/graph/connect.cc; derived above.

    >>> switch_tree_all_reduce(800.0, 16, per_node=8, grain=1e9).steps
    4.0
    """
    trees = two_tree_all_reduce(size / per_node, num_ranks / per_node, grain)
    others = per_node - 1
    wire = 2 * (num_ranks - 1) * size
    return CollectiveCost(
        steps=2 * minimum(others, 1) + trees.steps,
        port_bytes=2 * others / per_node * size + trees.port_bytes,
        wire_bytes=wire,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class LevelsCost:
    """What an all-reduce costs whose nodes are the ranks of two trees.

    Attributes:
        inner_steps: rounds inside nodes [1].
        inner_bytes: that a rank sends inside its node, or its switch adds [B].
        outer_steps: rounds of the trees [1].
        outer_bytes: of the trees' busiest node, over all its adapters [B].
    """

    inner_steps: Count
    inner_bytes: Bytes
    outer_steps: Count
    outer_bytes: Bytes


def chain_and_trees(size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes) -> LevelsCost:
    """Cost of an all-reduce along a chain in each node and two trees between them.

    steps = 2 (g - 1), port = 2 S [g > 1], and two trees over m nodes for S

    Args:
        size: S, buffer per rank [B].
        per_node: g, ranks in a node [1].
        num_nodes: m [1].
        grain: sets the number of pieces, see `two_tree_pieces` [B].

    Assumes: pieces follow each other, so that the slower level sets the rate.

    Source: latency of a tree in NVIDIA/nccl v2.30.7, src/graph/tuning.cc.

    >>> chain_and_trees(0.0, 8, 8, grain=1.0).inner_steps
    14
    """
    trees = two_tree_all_reduce(size, num_nodes, grain)
    return LevelsCost(
        inner_steps=2 * (per_node - 1),
        inner_bytes=2 * minimum(per_node - 1, 1) * size,
        outer_steps=trees.steps,
        outer_bytes=trees.port_bytes,
    )


def rings_over_rings(size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes) -> LevelsCost:
    """Cost of an all-reduce by a ring in each node, and one for each part between them.

    steps = 2 (g - 1) and 2 (m - 1), bytes = 2 (g - 1) / g · S and 2 (m - 1) / m · S

    Args:
        size: S, buffer per rank [B].
        per_node: g, ranks in a node [1].
        num_nodes: m [1].
        grain: of pieces, of which there is one [B].

    Assumes: the level between nodes begins when that inside them has ended.

    Source: Mikami et al., Massively Distributed SGD, 2018, 2D-torus all-reduce.

    >>> rings_over_rings(800.0, 4, 2, grain=1.0).outer_bytes
    800.0
    """
    del grain
    return LevelsCost(
        inner_steps=2 * (per_node - 1),
        inner_bytes=2 * (per_node - 1) / per_node * size,
        outer_steps=2 * (num_nodes - 1),
        outer_bytes=2 * (num_nodes - 1) / num_nodes * size,
    )


def switches_and_trees(size: Bytes, per_node: Count, num_nodes: Count, grain: Bytes) -> LevelsCost:
    """Cost of an all-reduce by a switch that adds in each node, and two trees.

    steps = 2 [g > 1], added = S [g > 1], and two trees over m nodes for S

    Args:
        size: S, buffer per rank [B].
        per_node: g, ranks in a node [1].
        num_nodes: m [1].
        grain: sets the number of pieces, see `two_tree_pieces` [B].

    Assumes: pieces follow each other, so that the slower level sets the rate.

    Source: NVLS tree of NVIDIA/nccl v2.30.7, src/graph/tuning.cc.

    >>> switches_and_trees(0.0, 8, 8, grain=1.0).inner_steps
    2
    """
    trees = two_tree_all_reduce(size, num_nodes, grain)
    others = minimum(per_node - 1, 1)
    return LevelsCost(
        inner_steps=2 * others,
        inner_bytes=others * size,
        outer_steps=trees.steps,
        outer_bytes=trees.port_bytes,
    )


def two_tree_pieces(size: Bytes, num_ranks: Count, grain: Bytes) -> Count:
    """Number of pieces into which each of two trees cuts its half.

    k as in `num_pieces`, f = h - 3/2 + [n ≥ 3/2 · 2^h] / 2, h = ⌊log₂ n⌋

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        grain: α · bandwidth, or what stands for it [B].

    Assumes: what `two_tree_all_reduce` does.

    Source: derived above: the time is 2 k α + 2 f S / (k · bandwidth), and a constant.

    >>> two_tree_pieces(1600.0, 12, grain=1.0)
    57
    """
    fill = floor(log2(num_ranks)) - (3 - _has_half_more(num_ranks)) / 2
    return num_pieces(size, fill, grain)


def doubling_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of a recursive-doubling all-reduce.

    steps = log₂ p + 2 [n > p], p the largest power of two up to n
    port = steps · S, wire = (p log₂ p + 2 (n - p)) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].

    Assumes: excess ranks add theirs to a partner before, and get the result after.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> doubling_all_reduce(1.0, 6).wire_bytes
    12.0
    """
    power = _largest_power(num_ranks)
    excess = num_ranks - power
    rounds = floor(log2(num_ranks))
    steps = rounds + 2 * minimum(excess, 1)
    return CollectiveCost(
        steps=steps, port_bytes=steps * size, wire_bytes=(power * rounds + 2 * excess) * size
    )


def halving_doubling_all_reduce(size: Bytes, num_ranks: Count) -> CollectiveCost:
    """Cost of Rabenseifner's all-reduce: recursive halving, then doubling.

    steps = 2 log₂ p + 2 [n > p], p the largest power of two up to n
    port = (2 (p - 1) / p + 2 [n > p]) S, wire = 2 (p - 1 + n - p) S = 2 (n - 1) S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].

    Assumes: excess ranks add theirs to a partner before, and get the result after.

    Source: Thakur, Rabenseifner and Gropp, Optimization of Collective Communication
        Operations in MPICH, 2005 (from memory).

    >>> halving_doubling_all_reduce(1.0, 4).port_bytes
    1.5
    """
    power = _largest_power(num_ranks)
    folds = 2 * minimum(num_ranks - power, 1)
    steps = 2 * floor(log2(num_ranks)) + folds
    shares = 2 * (power - 1) / power + folds
    return CollectiveCost(
        steps=steps, port_bytes=shares * size, wire_bytes=2 * (num_ranks - 1) * size
    )


def in_network_all_reduce(size: Bytes, num_ranks: Count, grain: Bytes) -> CollectiveCost:
    """Cost of an all-reduce in the switch, which adds what comes up.

    steps = k + 1, port = (k + 1) / k · S, wire = 2 n S

    Args:
        size: S, buffer per rank [B].
        num_ranks: n, at least 1 [1].
        grain: sets the number of pieces k, see `num_pieces` [B].

    Assumes: k pieces; a piece goes down while the next goes up; the switch adds at line
        rate.

    Source: Graham et al., Scalable Hierarchical Aggregation Protocol (SHARP), 2016
        (from memory); rounds derived above.

    >>> in_network_all_reduce(0.0, 8, grain=1.0).steps
    2
    """
    pieces = num_pieces(size, 1, grain)
    others = minimum(num_ranks - 1, 1)  # nothing is sent by one rank alone
    steps = (pieces + 1) * others
    return CollectiveCost(
        steps=steps, port_bytes=steps * size / pieces, wire_bytes=2 * num_ranks * size * others
    )


def _largest_power(num_ranks: Count) -> Count:
    """Largest power of two not above `num_ranks`."""
    return 2 ** floor(log2(num_ranks))


def _has_half_more(num_ranks: Count) -> Count:
    """One from 3/2 · 2^h on, else zero."""
    return where(3 * _largest_power(num_ranks) <= 2 * num_ranks, 1, 0)
