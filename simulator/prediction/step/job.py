"""Build a `Job`: the ops of one training step on a cluster, with their durations.

`partitioning.py` splits a plan into scheduled stages. This module lowers them to ops, routes their
messages and times them. An engine then runs the job, and returns the start and end of each op.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from rehearsal.simulator.engines.op_graph import OpGraph, build_op_graph
from rehearsal.simulator.lowering.cache import get_workload
from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.lowering.joined_workloads import join_workloads
from rehearsal.simulator.planning.hardware.node_devices import NodeKind
from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.op_timings import (
    add_routed_times,
    estimate_routed_timings,
    estimate_timings,
    share_server_links,
)
from rehearsal.simulator.prediction.step.partitioning import add_schedule, schedule_plan
from rehearsal.simulator.prediction.step.rank_classes import (
    find_rank_classes,
    find_unequal_rank_classes,
    split_sends_by_class,
)
from rehearsal.simulator.prediction.step.unequal_nodes import with_all_nodes
from rehearsal.simulator.primitives.workload import KernelSequence, SimulatedRank, Workload
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.node_costs import (
    CostModels,
    TimedItem,
    iter_timed_items,
    time_in_lockstep,
)
from rehearsal.simulator.timing.op_timing import OpTiming
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.topologies import catalogue
from rehearsal.units import Count

if TYPE_CHECKING:
    from rehearsal.simulator.engines.routing.workload_routing import (
        NetworkPlacement,
        RoutedWorkload,
    )


@dataclass(frozen=True, slots=True, eq=False)
class Job(ScheduledPlan):
    """A scheduled plan with the ops of one step and their timings.

    Fields:
        routed: The routes of its messages; None if no links are shared.
        cost_models: The cost models that have timed each kernel sequence, on unequal nodes or
            where host copies overlap routed messages.
    """

    workload: Workload
    timings: dict[KernelSequence, OpTiming]
    routed: RoutedWorkload | None = None
    cost_models: Mapping[KernelSequence, CostModels] | None = None

    def iter_timed_items(self, sequence: KernelSequence, count: Count = 1.0) -> Iterator[TimedItem]:
        """Yield the kernels and messages of `count` calls of a sequence, with their cost models."""
        models = self.cost_models[sequence] if self.cost_models else (self.cost_model,)
        return iter_timed_items(models, sequence.items, sequence.phase, count)

    def list_gpus(self, sim_rank: SimulatedRank) -> list[tuple[NodeKind, CostModel, Count]]:
        """Return the GPUs that a simulated rank stands for: their nodes, cost model and number."""
        costs = self.node_costs
        if costs is None:
            kind = NodeKind(catalogue.resolve_device_name(self.resolved.cluster.device))
            return [(kind, self.cost_model, sim_rank.multiplicity)]
        shares = costs.find_kinds(sim_rank)
        return [(kind, costs.models[kind], share * sim_rank.multiplicity) for kind, share in shares]


def build_job(
    plan: ResolvedPlan,
    *,
    is_folded: bool = True,
    seed: int = 0,
    placement: NetworkPlacement | None = None,
) -> Job:
    """Build the ops of a plan's training step and estimate the duration of each.

    Each rank has the times of its own node, without jitter or pauses.

    Args:
        plan: The model, its parallelism and the cluster.
        is_folded: Simulate one of each group of identical ranks, unless they share CPU cores.
        seed: The seed of hashed routing; 0 for a typical one.
        placement: A placement on another job's network.

    Raises:
        Infeasible: Failed links disconnect the network.
        ValueError: The workers are asynchronous.
    """
    if plan.simulates_workers and plan.synchronization.spec.has_independent_workers:
        raise ValueError("asynchronous workers have no common step")
    scheduled_plan = schedule_plan(plan)
    return lower_and_time(
        scheduled_plan, is_folded=is_folded, seed=seed, placement=placement, may_merge=False
    )


def lower_and_time(
    scheduled_plan: ScheduledPlan,
    *,
    is_folded: bool = True,
    seed: int = 0,
    placement: NetworkPlacement | None = None,
    may_merge: bool = True,
) -> Job:
    """Lower a scheduled plan to ops, route its messages and estimate the op times.

    With `may_merge`, the collectives of identical layers become one op if there are too many to
    route separately. This needs folded ranks. `build_job` describes the other arguments.
    """
    plan = scheduled_plan.resolved
    is_folded = is_folded and not plan.cluster.shared_cores
    may_merge = may_merge and is_folded
    if plan.has_unequal_replicas:
        scheduled_plan = add_schedule(with_all_nodes(scheduled_plan))
        workload = _lower_all_replicas(plan, scheduled_plan, is_folded=is_folded)
    else:
        workload = _lower_ranks(scheduled_plan, find_rank_classes(plan) if is_folded else None)
    cost_model = scheduled_plan.cost_model
    if placement is None:
        workload = split_sends_by_class(plan, workload)

    # On a graph, each message that may contend for links becomes an op with routes.
    routed_workload = None
    if placement is not None or scheduled_plan.needs_routes:
        routed_workload = _route_step(
            scheduled_plan, workload, placement, seed, may_merge=may_merge
        )
        workload = routed_workload.workload

    # All ops are timed as on an ideal switch, and routed messages then get their routes' times.
    node_costs = scheduled_plan.node_costs
    all_models = None
    if node_costs is None:
        cost_models = dict.fromkeys(workload.sequences, cost_model)
        timings = estimate_timings(cost_model, workload)
    else:
        workload, all_models = node_costs.bind(workload)
        routed_workload = routed_workload and replace(routed_workload, workload=workload)
        cost_models = {sequence: models[0] for sequence, models in all_models.items()}
        timings = {each: time_in_lockstep(models, each) for each, models in all_models.items()}
    if routed_workload and plan.training.offloads:
        # Host copies hide behind a layer's messages, for as long as their routes take.
        all_models = all_models or dict.fromkeys(workload.sequences, (cost_model,))
        all_models = add_routed_times(all_models, routed_workload)
        cost_models = {sequence: models[0] for sequence, models in all_models.items()}
        timings = timings | {
            sequence: time_in_lockstep(all_models[sequence], sequence)
            for sequence in timings.keys() - routed_workload.messages.keys()
        }
    if routed_workload:
        timings = estimate_routed_timings(cost_models, routed_workload, timings)
    if cost_model.servers:
        timings = share_server_links(cost_model.servers, workload, routed_workload, timings)
    return Job(
        plan,
        cost_model,
        scheduled_plan.stages,
        scheduled_plan.schedule,
        workload,
        timings,
        routed_workload,
        all_models,
        node_costs=node_costs,
    )


def _lower_ranks(scheduled_plan: ScheduledPlan, class_starts: tuple[int, ...] | None) -> Workload:
    """Return the ops of the classes of ranks that start at `class_starts`, or of every rank."""
    plan = scheduled_plan.resolved
    # The workload has one rank per stage. Ranks that differ from it need ops of their own.
    workload = get_workload(plan, scheduled_plan.stages, scheduled_plan.schedule)
    if class_starts == (0,):
        return workload
    is_blocking = scheduled_plan.cost_model.profile.is_blocking
    dims = plan.parallelism.parallel_dims
    return unfold_workload(workload, dims, class_starts, is_blocking=is_blocking)


def _lower_all_replicas(plan: ResolvedPlan, job: ScheduledPlan, *, is_folded: bool) -> Workload:
    """Return the ops of replicas that differ in their nodes or in their micro-batches."""
    class_starts = find_unequal_rank_classes(plan) if is_folded else None
    counts = plan.microbatches_per_replica
    distinct_counts = sorted(set(counts))
    workloads = []
    for count in distinct_counts:
        same_count = replace(job, resolved=job.resolved.with_microbatch_count(count))
        workloads.append(_lower_ranks(add_schedule(same_count), class_starts))
    owners = [distinct_counts.index(counts[rank.data]) for rank in workloads[0].sim_ranks]
    return join_workloads(workloads, owners)


def _route_step(
    scheduled_plan: ScheduledPlan,
    workload: Workload,
    placement: NetworkPlacement | None,
    seed: int,
    *,
    may_merge: bool,
) -> RoutedWorkload:
    """Route a step's messages, with a typical ECMP hash unless one is asked for."""
    from rehearsal.simulator.engines.routing.workload_routing import (  # noqa: PLC0415 - NumPy
        rank_step_hashes,
        route_workload,
    )

    plan = scheduled_plan.resolved
    num_microbatches = 1 + max(action.microbatch for action in scheduled_plan.schedule[0])
    route = partial(route_workload, plan, scheduled_plan.cost_model, workload, may_merge=may_merge)
    routed = route(placement or place_on_network(plan, seed), num_microbatches)
    if placement or seed or not has_open_hash(plan.cluster):
        return routed
    draws = rank_step_hashes(routed, (num_microbatches, plan.num_microbatches))
    if draws.typical != seed:
        routed = route(place_on_network(plan, draws.typical), num_microbatches)
    return replace(routed, hash_draws=draws)


def place_on_network(plan: ResolvedPlan, seed: int) -> NetworkPlacement:
    """Build the topology graph of a plan that has one, and place the plan's ranks on it."""
    from rehearsal.simulator.engines.routing.nvlink_domains import with_nvlink_domains  # noqa: PLC0415 - NumPy
    from rehearsal.simulator.engines.routing.workload_routing import build_network_placement  # noqa: PLC0415 - NumPy
    from rehearsal.simulator.prediction.placement.node_placement import place_nodes  # noqa: PLC0415 - NumPy

    hardware = plan.cluster, plan.built_cluster, plan.profile
    nodes = place_nodes(plan, plan.profile)
    placement = build_network_placement(*hardware, seed, nodes)
    return with_nvlink_domains(placement, *hardware)


def build_job_graph(job: Job) -> OpGraph:
    """Build the dependency graph of a job's ops, which the simulation engine executes."""
    cores = job.resolved.cluster.shared_cores or inf
    if not job.cost_models:
        return build_op_graph(job.workload, job.timings, job.profile.overlap_slowdown, cores)
    models = (job.cost_models[sequence][0] for sequence in job.workload.sequences)
    slowdowns = [model.profile.overlap_slowdown for model in models]
    return build_op_graph(job.workload, job.timings, max(slowdowns), cores, slowdowns)
