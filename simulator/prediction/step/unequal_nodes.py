"""Give each kind of node its own cost model, and each class of replicas its own step.

All nodes run one job, so they share its settings and its lowered stages. The links of a topology
graph are those of the GPU type with the slowest ones.

Classes of replicas meet only when they reduce their gradients. So the step of each is simulated
alone, as cheaply as that of a uniform job, and the longest sets the step time. The ops of all
classes together are simulated only for a timeline, or where that does not hold.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import gcd

from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.planning.hardware.cluster_builder import with_one_device
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    has_mixed_devices,
    list_node_kinds,
    node_device_names,
    rank_links,
)
from rehearsal.simulator.planning.hardware.replica_classes import (
    KindShares,
    ReplicaClass,
    find_kind_shares,
    find_replica_classes,
    list_stage_kinds,
)
from rehearsal.simulator.planning.lockstep import count_lockstep_replicas
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.cost_model_builder import build_cost_model
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import SimulatedRank
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.node_costs import NodeCosts
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies import catalogue
from rehearsal.units import Seconds


def build_device_plan(plan: ResolvedPlan, device_name: str) -> ResolvedPlan:
    """Return the same job, with all its settings, on identical nodes of one GPU type."""
    cluster = with_one_device(plan.cluster, device_name)
    if device_name == catalogue.resolve_device_name(plan.cluster.device):
        return replace(plan, source=plan.source.model_copy(update={"cluster": cluster}))
    source = plan.source.model_copy(update={"cluster": cluster})
    frozen = freeze_plan(source, plan.explicit_profile, model=plan.built_model)
    return replace(frozen, work_split=plan.work_split)


def list_device_plans(plan: ResolvedPlan) -> list[ResolvedPlan]:
    """Return the job on each of its GPU types, by name, for facts that any of them can decide."""
    if not has_mixed_devices(plan.cluster):
        return [plan]
    return [build_device_plan(plan, name) for name in sorted(set(node_device_names(plan.cluster)))]


def build_node_jobs(job: ScheduledPlan) -> dict[NodeKind, ScheduledPlan]:
    """Return, for each kind of node in use, the partitioned job on a cluster of only such nodes."""
    kinds = dict.fromkeys(list_node_kinds(job.resolved.cluster))
    by_device = {name: _move_to_device(job, name) for name in {kind.device for kind in kinds}}
    jobs = {}
    for kind in kinds:
        device_job = by_device[kind.device]
        if kind.slowdown != 1:
            cost_model = replace(device_job.cost_model, slowdown=kind.slowdown)
            device_job = replace(device_job, cost_model=cost_model)
        jobs[kind] = device_job
    return jobs


def _move_to_device(job: ScheduledPlan, device_name: str) -> ScheduledPlan:
    """Return a partitioned job with the same stages on identical nodes of one GPU type."""
    plan = build_device_plan(job.resolved, device_name)
    if device_name == catalogue.resolve_device_name(job.resolved.cluster.device):
        return ScheduledPlan(plan, job.cost_model, job.stages, ())
    cost_model = build_cost_model(plan)
    if cost_model.servers:
        cost_model = replace(cost_model, servers=cost_model.servers.with_stages(job.stages))
    # Measured times are those of `cluster.device`, and other GPUs keep their ratio to it.
    if plan.device_step:
        cost_model = replace(cost_model, measured_scale=job.cost_model.measured_scale)
    if plan.stage_times:
        ratio = _time_block(plan, cost_model) / _time_block(plan, job.cost_model)
        cost_model = replace(cost_model, stage_time_scale=ratio)
    return ScheduledPlan(plan, cost_model, job.stages, ())


def rank_devices_by_speed(plan: ResolvedPlan) -> list[str]:
    """Return a plan's GPU types, the one that runs a block of its model fastest first."""
    names = dict.fromkeys(node_device_names(plan.cluster))
    if len(names) == 1:
        return list(names)
    jobs = build_node_jobs(partition_plan(plan))
    models = {kind.device: replace(job.cost_model, slowdown=1.0) for kind, job in jobs.items()}
    return sorted(names, key=lambda name: (_time_block(plan, models[name]), name))


def _time_block(plan: ResolvedPlan, cost_model: CostModel) -> Seconds:
    passes = lower_layer(plan, plan.built_model.first_block, plan.timing_shard_spec)
    return cost_model.layer_time(passes)


def can_split_by_replicas(plan: ResolvedPlan) -> bool:
    """Return whether the slowest class of a plan's replicas, simulated alone, gives its step time.

    Replicas also wait for each other within a pass if it gathers parameters or compresses
    gradients. That delays those with more micro-batches, which may then be the slowest.
    """
    if plan.cluster.shared_cores:
        return False
    if not (plan.work_split and plan.work_split.microbatches):
        return True
    gathers_in_forward = plan.parallelism.zero == 3 or plan.parallelism.overlap_gather
    return not (gathers_in_forward or plan.data_parallel.uses_compression)


def split_by_replicas(job: ScheduledPlan) -> list[tuple[ReplicaClass, ScheduledPlan]]:
    """Return each class of a partitioned job's replicas, with the job that only has such ones."""
    plan = job.resolved
    dims = plan.parallelism.parallel_dims
    classes = find_replica_classes(plan)
    base, models = _build_models(job)
    peer_kinds = list_stage_kinds(classes)
    num_tied = count_lockstep_replicas(plan.parallelism, plan.training, plan.built_model)
    lockstep_ranks = num_tied * int(dims.tensor * dims.context)
    class_ranks = _count_aligned_replicas(classes) * int(dims.tensor * dims.context)
    jobs = []
    for replicas in classes:
        find_kinds = partial(_get_stage_kinds, replicas.kinds)
        costs = NodeCosts(models, find_kinds, peer_kinds, lockstep_ranks, class_ranks)
        class_plan = base.resolved.with_microbatch_count(replicas.num_microbatches)
        jobs.append((replicas, replace(base, resolved=class_plan, node_costs=costs)))
    return jobs


def _count_aligned_replicas(classes: Sequence[ReplicaClass]) -> int:
    """Return the largest size of equal blocks of consecutive replicas that never mix classes."""
    ends = []
    for each in classes:
        members = set(each.replicas)
        ends += [replica + 1 for replica in members if replica + 1 not in members]
    return gcd(*ends)


def with_all_nodes(job: ScheduledPlan) -> ScheduledPlan:
    """Return a partitioned job whose simulated ranks each have the nodes of their own position."""
    plan = job.resolved
    base, models = _build_models(job)
    nodes = list_node_kinds(plan.cluster), plan.cluster.gpus_per_node
    find_kinds = partial(_find_own_kinds, *nodes, plan.parallelism.parallel_dims)
    return replace(base, node_costs=NodeCosts(models, find_kinds))


def _build_models(job: ScheduledPlan) -> tuple[ScheduledPlan, dict[NodeKind, CostModel]]:
    """Return the job on the nodes that have the slowest links, and the cost model of each kind."""
    jobs = build_node_jobs(job)
    base = min(jobs.values(), key=_rank_links)
    return base, {kind: each.cost_model for kind, each in jobs.items()}


def _rank_links(job: ScheduledPlan) -> tuple[tuple[float, ...], float, float, str]:
    """Return a sort key that puts the slowest links first, and among equal ones the slowest GPU."""
    cluster = job.cluster
    return (
        rank_links(cluster),
        job.cost_model.slowdown,
        job.cost_model.peak_flops,
        cluster.device.name,
    )


def _get_stage_kinds(kinds: Sequence[KindShares], sim_rank: SimulatedRank) -> KindShares:
    return kinds[sim_rank.pipeline]


def _find_own_kinds(
    node_kinds: Sequence[NodeKind], gpus_per_node: int, dims: ParallelDims, sim_rank: SimulatedRank
) -> KindShares:
    first = dims.index_in_stage(sim_rank)
    ranks = range(first, first + sim_rank.multiplicity)
    return find_kind_shares(node_kinds, gpus_per_node, dims, sim_rank.pipeline, ranks)
