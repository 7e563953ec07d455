"""Estimate what a job's nodes send to each other in a step, to place them on hosts.

A placement needs to know which nodes communicate, and only roughly how much. The sizes within a
worker are those of a dense transformer, so that a plan need not be lowered.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from statistics import median

import numpy as np

from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS, CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import FASTEST_ALGORITHM
from rehearsal.simulator.planning.network.auto_algorithm import resolve_algorithm
from rehearsal.simulator.planning.network.neighbor_graphs import follows_cables
from rehearsal.simulator.planning.network.worker_layout import place_servers
from rehearsal.simulator.planning.post_training.rollout_layout import trainer_cluster
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.placement.peer_traffic import list_peer_traffic
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import Count

_Sends = tuple[IntArray, IntArray, FloatArray | Count]
"""Sending nodes, receiving nodes and elements, which broadcast against each other."""

_Layout = tuple[float, float]
"""The size and stride of groups of ranks."""

# These find their own way along the cables, wherever the nodes are.
_SELF_ORDERED = frozenset({"ring", "bidirectional-ring", "multi-ring", "hierarchical", "torus-2d"})


def estimate_node_traffic(plan: ResolvedPlan, num_hosts: int, *, has_cycles: bool) -> FloatArray:
    """Return the elements by phase, sender and receiver, where a phase is one kind of message.

    Dedicated servers follow the job's nodes, and the rest of the `num_hosts` are idle. With
    `has_cycles` of cables between the hosts, the fastest collectives run around those.
    """
    phases = list(_TrafficEstimate(plan, num_hosts, has_cycles=has_cycles).iter_phases())
    traffic = np.zeros((len(phases), num_hosts, num_hosts))
    for matrix, (senders, receivers, size) in zip(traffic, phases, strict=True):
        np.add.at(matrix, (senders, receivers), size)
        np.fill_diagonal(matrix, 0.0)  # traffic within a node uses no cable
    return traffic


class _TrafficEstimate:
    """The nodes of a plan's ranks, and what those ranks send."""

    def __init__(self, plan: ResolvedPlan, num_hosts: int, *, has_cycles: bool) -> None:
        self.plan = plan
        self.num_hosts = num_hosts
        self.has_cycles = has_cycles
        sync = plan.synchronization
        gpus_per_node = trainer_cluster(plan.cluster, plan.rollout).gpus_per_node
        parallelism = plan.parallelism
        num_ranks = parallelism.num_replicas * parallelism.tensor * parallelism.pipeline
        self.node_of_rank = np.arange(num_ranks) // gpus_per_node
        has_workers = sync.spec.has_independent_workers and not sync.spec.shares_memory
        self.num_workers = (sync.workers or parallelism.data) if has_workers else 1
        data = parallelism.data // self.num_workers
        shard = min(parallelism.shard, data * parallelism.context)
        self.dims = parallelism.with_derived(data=data, shard=shard).parallel_dims
        is_fastest = resolve_algorithm(plan) == FASTEST_ALGORITHM
        self.sums_within_nodes = is_fastest or sync.algorithm == "hierarchical"
        self.orders_itself = (is_fastest and has_cycles) or sync.algorithm in _SELF_ORDERED

    def iter_phases(self) -> Iterator[_Sends]:
        """Yield the sends of each axis of a worker, and those between workers and to servers."""
        plan = self.plan
        dims = self.dims
        model = self.plan.built_model
        parallelism = plan.parallelism
        sync = plan.synchronization
        layout = dims.device_layout
        samples = plan.batch.global_ / parallelism.num_replicas
        boundary = samples * median(layer.output_elements for layer in model.layers) / dims.tensor
        activations = boundary * len(model.layers) / dims.pipeline
        yield self._all_reduce(layout("tensor"), 4 * activations * dims.tensor)
        yield self._collective(layout("expert"), 8 * activations, "all-to-all", "direct")
        if parallelism.context_method != "ulysses":
            yield self._collective(layout("context"), 6 * activations * dims.context, "all-gather")
        else:
            yield self._collective(layout("context"), 8 * activations, "all-to-all", "direct")
        stages = [ranks[0] for ranks in parallelism.placement]
        pipelines = dims.pipeline, dims.stage_stride
        yield self._exchange(pipelines, list(pairwise(stages)), boundary)
        if any(layer.tied_to for layer in model.layers):
            embedding = model.layers[0].parameters / dims.tensor
            yield self._exchange(pipelines, [(stages[0], stages[-1])], embedding)
        shard = model.parameters / (dims.tensor * dims.pipeline)
        experts = sum(layer.expert_parameters for layer in model.layers) / max(model.parameters, 1)
        dense = shard * (1 - experts)
        experts = shard * experts / dims.expert
        if not sync.spec.pushes_in_step:
            passes = 1.5 * samples * dims.context / plan.batch.micro if parallelism.zero == 3 else 1
            algorithm = "ring" if parallelism.zero else sync.algorithm
            yield self._all_reduce(layout("shard"), passes * dense, algorithm)
            yield self._all_reduce(layout("expert-shard"), passes * experts, algorithm)
            yield self._all_reduce(layout("replicate"), dense / dims.shard, sync.algorithm)
        if plan.rollout and plan.rollout.gpus:  # the broadcast of the weights
            nodes = np.arange(plan.cluster.nodes)
            yield nodes, np.roll(nodes, -1), model.parameters
        yield from self._iter_worker_phases(shard)

    def _iter_worker_phases(self, size: Count) -> Iterator[_Sends]:
        """Yield the sends in which workers exchange model shards of `size` elements."""
        sync = self.plan.synchronization
        num_nodes = self.plan.cluster.nodes
        stride = len(self.node_of_rank) // self.num_workers
        workers = (self.num_workers, stride)
        rank_size = size / self.dims.replicas
        # Groups average in the periods in which not all workers do, and before they use an uplink.
        global_size = rank_size / (sync.period * sync.global_period)
        if sync.groups:
            groups = self.num_workers // sync.groups, stride
            group_size = rank_size / sync.period - (0 if sync.bandwidth else global_size)
            yield self._all_reduce(groups, group_size, sync.algorithm)
        if sync.bandwidth is not None:  # workers have uplinks of their own
            return
        if sync.uses_servers:
            count = sync.servers or num_nodes
            servers = place_servers(count, num_nodes, is_dedicated=sync.dedicated_servers)
            pairs = np.reshape(np.meshgrid(np.unique(self.node_of_rank), servers), (2, -1))
            yield pairs, pairs[::-1], size / sync.period / count
        elif "neighbors" in sync.spec.keys:
            yield from self._iter_peer_phases(workers, rank_size)
        else:
            yield self._all_reduce(workers, global_size, sync.algorithm)

    def _iter_peer_phases(self, workers: _Layout, size: Count) -> Iterator[_Sends]:
        """Yield the sends from worker to worker, each of whose ranks has `size` elements."""
        sync = self.plan.synchronization
        groups = self._list_groups(workers)
        # A placement serves all seeds, so it cannot follow a random graph.
        is_random = sync.neighbors == "random"
        # Neighbours that follow cycles of cables through all hosts are close wherever nodes are.
        is_free = self.has_cycles and self._spans_all_hosts(groups)
        is_free &= follows_cables(sync, self.plan.cluster, self.num_workers)
        has_fixed_graph = not (is_random or is_free)
        traffic = list_peer_traffic(self.plan, self.num_workers, has_fixed_graph=has_fixed_graph)
        for phase in traffic.phases:
            senders, receivers = np.array([*phase]).T
            yield groups[:, senders], groups[:, receivers], size * np.array([*phase.values()])
        if traffic.averaged:
            yield self._all_reduce(workers, size * traffic.averaged, sync.algorithm)
        if is_random and traffic.to_neighbors:
            yield self._collective(workers, size * traffic.to_neighbors, "all-to-all", "direct")

    def _spans_all_hosts(self, groups: IntArray) -> bool:
        return len(set(groups[0])) == self.num_hosts

    def _list_groups(self, layout: _Layout) -> IntArray:
        """Return the nodes of all groups with a given size and stride, one group per row."""
        size, stride = map(int, layout)
        return self.node_of_rank.reshape(-1, size, stride).swapaxes(1, 2).reshape(-1, size)

    def _exchange(self, layout: _Layout, pairs: list[tuple[int, int]], size: Count) -> _Sends:
        """Return the sends in both directions between some pairs of members of every group."""
        ends = self._list_groups(layout)[:, np.array(pairs, np.int64).reshape(-1, 2)]
        return ends, ends[..., ::-1], size

    def _all_reduce(self, layout: _Layout, size: Count, algorithm: str = "ring") -> _Sends:
        """Return the sends of an all-reduce."""
        if algorithm not in _SELF_ORDERED and ("all-reduce", algorithm) in COLLECTIVE_ALGORITHMS:
            return self._collective(layout, size, "all-reduce", algorithm)
        return self._ring(layout, size)

    def _ring(self, layout: _Layout, size: Count) -> _Sends:
        """Return the sends around a ring, or none if it can be ordered over all hosts."""
        groups = self._list_groups(layout)
        is_free = self.orders_itself and self._spans_all_hosts(groups)
        num_ranks = groups.shape[1]
        if self.sums_within_nodes and num_ranks > 1:
            # A ring of the nodes carries less than a ring through all their ranks.
            num_nodes = 1 + int(np.count_nonzero(np.diff(groups), axis=1).max())
            size *= (1 - 1 / num_nodes) / (1 - 1 / num_ranks)
        return self._collective(layout, 0 if is_free else size, "all-reduce", "bidirectional-ring")

    def _collective(
        self, layout: _Layout, size: Count, pattern: CollectivePattern, algorithm: str = "ring"
    ) -> _Sends:
        groups = self._list_groups(layout)
        num_ranks = groups.shape[1]
        if num_ranks == 1:
            return groups, groups, 0.0
        rounds = COLLECTIVE_ALGORITHMS[pattern, algorithm].build_rounds(num_ranks, num_ranks)
        sends = [(each.sender, each.receiver, each.size * each.count) for each in rounds]
        senders, receivers, sizes = map(np.concatenate, zip(*sends, strict=True))
        # A switch or server that reduces has the index after the ranks.
        senders, receivers = senders % num_ranks, receivers % num_ranks
        return groups[:, senders], groups[:, receivers], sizes * size / num_ranks
