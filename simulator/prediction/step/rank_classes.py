"""Find the ranks of a pipeline stage that cannot be folded into one.

If a stage straddles two sites or nodes, some replicas cross the link before that stage and others
after it. In lockstep, each would wait at both boundaries. Replicas that cross at the same stages
still differ if they connect other nodes, whose NICs have other numbers of senders.

Limits: nodes count only if they give few classes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from dataclasses import replace
from functools import cache, lru_cache, partial
from itertools import groupby, pairwise
from math import lcm, prod

from rehearsal.simulator.planning.hardware.replica_classes import find_replica_classes
from rehearsal.simulator.planning.network.sites import Sites, locate_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    LAYER_AXES,
    KernelSequence,
    Message,
    Workload,
)

_MAX_CLASSES_BY_NODE = 8  # each takes as long to simulate as the folded job


def find_rank_classes(plan: ResolvedPlan) -> tuple[int, ...]:
    """Return the first rank of each class of a stage's ranks whose sends cross the same links."""
    dims = plan.parallelism.parallel_dims
    if dims.pipeline == 1:
        return (0,)
    sites = locate_sites(plan) if plan.cluster.has_graph else None
    return _find_class_starts(dims, plan.built_cluster.gpus_per_node, sites)


def find_unequal_rank_classes(plan: ResolvedPlan) -> tuple[int, ...]:
    """Return `find_rank_classes`, split further where replicas differ in nodes or micro-batches."""
    dims = plan.parallelism.parallel_dims
    starts = set(find_rank_classes(plan))
    for replica_class in find_replica_classes(plan):
        replicas = set(replica_class.replicas)
        firsts = (replica for replica in replicas if replica - 1 not in replicas)
        starts.update(first * int(dims.tensor * dims.context) for first in firsts)
    return tuple(sorted(starts))


def split_sends_by_class(plan: ResolvedPlan, workload: Workload) -> Workload:
    """Give each class of an unfolded workload its own sends, which the switch times separately."""
    dims = plan.parallelism.parallel_dims
    starts = find_rank_classes(plan)
    if plan.cluster.has_graph or len(starts) == 1:
        return workload
    classes = [range(*span) for span in pairwise((*starts, int(dims.ranks_per_stage)))]

    @cache
    def with_senders(sequence: KernelSequence, senders: range) -> KernelSequence:
        items = tuple(
            replace(item, senders=senders)
            if isinstance(item, Message) and item.pattern == "send"
            else item
            for item in sequence.items
        )
        return sequence if items == sequence.items else replace(sequence, items=items)

    ops = []
    for op in workload.ops:
        index = dims.index_in_stage(workload.sim_ranks[op.ranks[0]])
        senders = classes[bisect_right(starts, index) - 1]
        ops.append(op._replace(sequence=with_senders(op.sequence, senders)))
    return Workload(workload.sim_ranks, tuple(ops))


@lru_cache(maxsize=64)
def _find_class_starts(
    dims: ParallelDims, gpus_per_node: int, sites: Sites | None
) -> tuple[int, ...]:
    by_site = _split_by_crossings(dims, sites.site_of) if sites else {0}
    splits = [_split_by_crossings]
    if not dims.is_pp_before_dp and dims.ranks_per_stage % gpus_per_node:
        splits.insert(0, _split_by_locations)
    for split in splits:
        by_node = split(dims, lambda device: device // gpus_per_node)
        if len(by_node) <= _MAX_CLASSES_BY_NODE:
            return tuple(sorted(by_site | by_node))
    return tuple(sorted(by_site))


def _split_by_locations(dims: ParallelDims, locate: Callable[[int], int]) -> set[int]:
    """Return the first rank of each run of ranks whose pipelines have the same locations."""
    return _split_runs(dims, partial(_list_locations, dims, locate))


def _split_by_crossings(dims: ParallelDims, locate: Callable[[int], int]) -> set[int]:
    """Return the first rank of each run of ranks whose pipelines change location equally."""

    def list_crossings(index: int) -> list[bool]:
        locations = _list_locations(dims, locate, index)
        return [first != second for first, second in pairwise(locations)]

    return _split_runs(dims, list_crossings)


def _list_locations(dims: ParallelDims, locate: Callable[[int], int], index: int) -> list[int]:
    return [locate(dims.device_index(stage, index)) for stage in range(int(dims.pipeline))]


def _split_runs(dims: ParallelDims, describe: Callable[[int], object]) -> set[int]:
    """Return the first rank of each run of a stage's ranks that have the same description."""
    # The ranks that communicate within each layer are in lockstep, and so share a class.
    block = lcm(*(int(prod(dims.group_layout(axis))) for axis in LAYER_AXES))
    num_ranks = int(dims.ranks_per_stage)
    shard_block = int(prod(dims.group_layout("shard")))
    runs = groupby(
        range(0, num_ranks, block),
        lambda first: (describe(first), describe(first + block - 1)),
    )
    starts = {next(firsts) for _, firsts in runs}
    # A shard group that connects two classes must not tie their other ranks together.
    split_groups = {start - start % shard_block for start in starts if start % shard_block}
    edges = {edge for first in split_groups for edge in (first, first + shard_block)}
    return starts | {edge for edge in edges if edge < num_ranks and not edge % block}
