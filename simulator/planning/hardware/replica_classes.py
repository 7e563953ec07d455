"""Group the DP replicas of a job by the nodes that they run on, and by their share of the batch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.node_devices import NodeKind, list_node_kinds
from rehearsal.simulator.planning.lockstep import count_lockstep_replicas
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.units import Ratio

KindShares = tuple[tuple[NodeKind, Ratio], ...]
"""The kinds of node that some ranks run on, each with its share of these ranks."""


class ReplicaClass(NamedTuple):
    """DP replicas whose steps are equal.

    Fields:
        replicas: Their DP ranks, in order.
        kinds: The nodes of each pipeline rank. Ranks in lockstep can be on several kinds.
    """

    replicas: tuple[int, ...]
    kinds: tuple[KindShares, ...]
    num_microbatches: int


def find_replica_classes(plan: ResolvedPlan) -> list[ReplicaClass]:
    """Return the classes of a plan's replicas, in the order of their first DP rank."""
    block_size = count_lockstep_replicas(plan.parallelism, plan.training, plan.built_model)
    runs = _list_replica_runs(
        list_node_kinds(plan.cluster),
        plan.cluster.gpus_per_node,
        plan.parallelism.parallel_dims,
        block_size,
    )
    counts = plan.microbatches_per_replica
    members: dict[tuple[tuple[KindShares, ...], int], list[int]] = {}
    for kinds, run in runs:
        for count, replicas in groupby(run, counts.__getitem__):
            members.setdefault((kinds, count), []).extend(replicas)
    return [ReplicaClass(tuple(replicas), *key) for key, replicas in members.items()]


def list_stage_kinds(classes: Sequence[ReplicaClass]) -> list[tuple[NodeKind, ...]]:
    """Return, for each pipeline rank, the kinds of node that it has in any class."""
    stages = zip(*(each.kinds for each in classes), strict=True)
    return [tuple({kind: None for shares in stage for kind, _ in shares}) for stage in stages]


def find_kind_shares(
    node_kinds: Sequence[NodeKind],
    gpus_per_node: int,
    dims: ParallelDims,
    pp_rank: int,
    ranks: range,
) -> KindShares:
    """Return the kinds of node of consecutive ranks of a pipeline stage."""
    nodes = (dims.device_index(pp_rank, rank) // gpus_per_node for rank in ranks)
    counts = Counter(map(node_kinds.__getitem__, nodes))
    return tuple(sorted((kind, count / len(ranks)) for kind, count in counts.items()))


@lru_cache(maxsize=64)
def _list_replica_runs(
    node_kinds: tuple[NodeKind, ...], gpus_per_node: int, dims: ParallelDims, block_size: int
) -> list[tuple[tuple[KindShares, ...], list[int]]]:
    """Return each run of consecutive replicas on equal nodes, with the nodes of its stages.

    `block_size` replicas are in lockstep, and share their nodes.
    """
    ranks_per_replica = int(dims.tensor * dims.context)

    def find_stage_kinds(pp_rank: int, ranks: range) -> KindShares:
        node = dims.device_index(pp_rank, ranks[0]) // gpus_per_node
        if node == dims.device_index(pp_rank, ranks[-1]) // gpus_per_node:
            return ((node_kinds[node], 1.0),)
        return find_kind_shares(node_kinds, gpus_per_node, dims, pp_rank, ranks)

    def find_block_kinds(first: int) -> tuple[KindShares, ...]:
        ranks = range(first * ranks_per_replica, (first + block_size) * ranks_per_replica)
        return tuple(find_stage_kinds(pp_rank, ranks) for pp_rank in range(int(dims.pipeline)))

    runs = []
    for kinds, blocks in groupby(range(0, int(dims.data), block_size), find_block_kinds):
        firsts = list(blocks)
        runs.append((kinds, list(range(firsts[0], firsts[-1] + block_size))))
    return runs
