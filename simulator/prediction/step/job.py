"""Build a `Job`: the ops of one training step on a cluster, with their durations.

An engine runs a job and returns the start and end time of each op.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING

from rehearsal.renamed_members import keep_old_names
from rehearsal.simulator.cost_models.convolutions.algorithm_selection import LEGACY_CONV_LIBRARIES
from rehearsal.simulator.cost_models.formulas.scalar_or_array import is_scalar
from rehearsal.simulator.cost_models.formulas.stragglers import straggler_slowdown
from rehearsal.simulator.engines.op_graph import OpGraph, build_op_graph
from rehearsal.simulator.lowering.cache import get_lowered_stages, get_workload
from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.lowering.stage_balance import balance_stages
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, lower_layer
from rehearsal.simulator.planning.auto_algorithm import resolve_algorithm, runs_library
from rehearsal.simulator.planning.low_precision import high_precision_dtype, peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sites import locate_sites
from rehearsal.simulator.prediction.step.op_timings import (
    estimate_routed_timings,
    estimate_timings,
    share_server_links,
)
from rehearsal.simulator.prediction.step.rank_classes import (
    find_rank_classes,
    split_sends_by_class,
)
from rehearsal.simulator.prediction.step.schedule_choice import choose_schedule
from rehearsal.simulator.pricing.cache import IdentityKey, override_profile
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.pricing.measured_step_scaling import (
    node_contention_slowdown,
    scale_to_measured_step,
)
from rehearsal.simulator.pricing.price import OpTiming
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.simulator.pricing.server_exchange import build_server_exchange
from rehearsal.simulator.primitives.workload import KernelSequence, Workload
from rehearsal.topologies.profile import Profile, with_blocking_launch, with_graph_launch
from rehearsal.topologies.units import Count, Ratio

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.workload_routing import (
        NetworkPlacement,
        RoutedWorkload,
    )


def balance_stages_by_time(plan: ResolvedPlan, cost_model: CostModel) -> tuple[int, ...] | None:
    """Return the blocks per stage that balance the estimated times, if requested.

    Sends are ignored, because all stages but the first and last send the same.
    """
    model, parallelism = plan.built_model, plan.parallelism
    if parallelism.balance != "time":
        return None
    shard = plan.timing_shard_spec
    time_by_layer = {
        layer: float(cost_model.layer_time(lower_layer(plan, layer, shard)))
        for layer in set(model.layers)
    }
    embedding_times, block_times, head_times = (
        tuple(time_by_layer[layer] for layer in model.layers if layer.role == role)
        for role in ("embedding", "block", "head")
    )
    return balance_stages(
        block_times, parallelism.num_stages, sum(embedding_times), sum(head_times)
    )


@keep_old_names
@dataclass(frozen=True, slots=True, eq=False)
class Job(ScheduledPlan):
    """A scheduled plan with the ops of one step and their timings.

    Fields:
        routed: The routes of its messages; None if no links are shared.
    """

    workload: Workload
    timings: dict[KernelSequence, OpTiming]
    routed: RoutedWorkload | None = None


def build_job(
    plan: ResolvedPlan,
    *,
    is_folded: bool = True,
    seed: int = 0,
    placement: NetworkPlacement | None = None,
) -> Job:
    """Build the ops of a plan's training step and estimate the duration of each.

    Args:
        plan: The model, its parallelism and the cluster.
        is_folded: Simulate one of each group of identical ranks, unless they share CPU cores.
        seed: The seed of hashed routing.
        placement: A placement on another job's network.

    Raises:
        Infeasible: Failed links disconnect the network.
        ValueError: The workers are asynchronous or heterogeneous.
    """
    if plan.is_run:
        raise ValueError("asynchronous or heterogeneous workers have no common step")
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
    route separately. This needs folded ranks. `build_job` describes the other
    arguments.
    """
    plan, cost_model = scheduled_plan.resolved, scheduled_plan.cost_model
    workload = get_workload(plan, scheduled_plan.stages, scheduled_plan.schedule)
    dims, is_blocking = plan.parallelism.parallel_dims, cost_model.profile.is_blocking
    if not is_folded or plan.cluster.shared_cores:
        workload, may_merge = unfold_workload(workload, dims, is_blocking=is_blocking), False
    elif len(class_starts := find_rank_classes(plan)) > 1:
        workload = unfold_workload(workload, dims, class_starts, is_blocking=is_blocking)
    if placement is None:
        workload = split_sends_by_class(plan, workload)
    routed_workload = None
    if placement is not None or plan.cluster.has_graph:
        from rehearsal.simulator.engines.mapping.workload_routing import route_workload  # noqa: PLC0415 - NumPy

        num_microbatches = 1 + max(action.microbatch for action in scheduled_plan.schedule[0])
        routed_workload = route_workload(
            plan,
            cost_model,
            workload,
            placement or place_on_network(plan, seed),
            num_microbatches,
            may_merge=may_merge,
        )
        workload = routed_workload.workload
    timings = estimate_timings(cost_model, workload)
    if routed_workload:
        timings = estimate_routed_timings(
            cost_model, routed_workload, timings, offloads=plan.training.offloads
        )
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
    )


def place_on_network(plan: ResolvedPlan, seed: int) -> NetworkPlacement:
    """Build the topology graph of a plan that has one, and place the plan's ranks on it."""
    from rehearsal.simulator.engines.mapping.nvlink_domains import with_nvlink_domains  # noqa: PLC0415 - NumPy
    from rehearsal.simulator.engines.mapping.workload_routing import build_network_placement  # noqa: PLC0415 - NumPy
    from rehearsal.simulator.planning.cluster_graph import NodePlacement  # noqa: PLC0415 - NumPy

    hardware = plan.cluster, plan.built_cluster, plan.profile
    nodes = NodePlacement.from_plan(plan, plan.profile)
    placement = build_network_placement(*hardware, seed, nodes)
    return with_nvlink_domains(placement, *hardware)


def schedule_plan(plan: ResolvedPlan) -> ScheduledPlan:
    """Partition a plan into stages and add its pipeline schedule."""
    return add_schedule(partition_plan(plan))


def add_schedule(partitioned_plan: ScheduledPlan) -> ScheduledPlan:
    """Add the pipeline schedule to a partitioned plan."""
    schedule = choose_schedule(
        partitioned_plan.resolved, partitioned_plan.stages, partitioned_plan.cost_model
    )
    return replace(partitioned_plan, schedule=schedule)


def partition_plan(plan: ResolvedPlan) -> ScheduledPlan:
    """Partition a plan into lowered stages, without a schedule."""
    cost_model = build_cost_model(plan)
    stages = get_lowered_stages(plan, balance_stages_by_time(plan, cost_model))
    if cost_model.servers:
        cost_model = replace(cost_model, servers=cost_model.servers.with_stages(stages))
    return ScheduledPlan(plan, _reuse_cost_model(cost_model, stages), stages, ())


def _reuse_cost_model(cost_model: CostModel, stages: tuple[LoweredStage, ...]) -> CostModel:
    """Return an equal cost model that has already timed these stages, if there is one."""
    if not is_scalar(cost_model.measured_scale * cost_model.straggler_factor):
        return cost_model  # the arrays of a fit cannot be compared
    hardware = IdentityKey(cost_model.cluster), IdentityKey(cost_model.profile)
    return _get_first_cost_model(_CostModelKey(stages, hardware, cost_model))


@dataclass(frozen=True, slots=True)
class _CostModelKey:
    stages: tuple[LoweredStage, ...]
    hardware: tuple[IdentityKey, IdentityKey]
    cost_model: CostModel = field(hash=False)


@lru_cache(maxsize=32)
def _get_first_cost_model(key: _CostModelKey) -> CostModel:
    return key.cost_model


def build_job_graph(job: Job) -> OpGraph:
    """Build the dependency graph of a job's ops, which the simulation engine executes."""
    cores = job.resolved.cluster.shared_cores or inf
    return build_op_graph(job.workload, job.timings, job.profile.overlap_slowdown, cores)


def build_cost_model(plan: ResolvedPlan) -> CostModel:
    """Build the cost model of a plan's kernels and messages."""
    cluster, profile = plan.built_cluster, plan.profile
    convolution, precision = plan.training.convolution, plan.training.precision
    conv_algorithms = profile.convolutions
    if convolution != "auto":
        conv_algorithms = LEGACY_CONV_LIBRARIES.get(convolution) or (convolution,)
    if plan.training.cuda_graph:
        profile = with_graph_launch(profile)
    elif plan.training.launch_blocking:
        profile = with_blocking_launch(profile)
    is_eager = plan.model.kernels in {None, "eager"}
    profile = override_profile(
        profile,
        convolutions=conv_algorithms,
        has_channels_last=plan.training.channels_last,
        has_image_kernels=plan.model.kernels != "compiled",
        maps_host=profile.maps_host if is_eager else 1.0,
        sustained_efficiency=_sustained_efficiency(plan, profile),
    )
    num_microbatches = max(plan.num_microbatches, 1)  # a search may probe other layouts
    cost_model = CostModel(
        cluster=cluster,
        profile=profile,
        peak_flops=cluster.device.peak[high_precision_dtype(precision)],
        low_precision_peak_flops=peak_flops(cluster.device, precision),
        dims=plan.parallelism.parallel_dims,
        dp_algorithm=resolve_algorithm(plan),
        kernel_table=None if plan.cluster.cores else profile.kernels.get(precision),
        servers=build_server_exchange(plan, profile),
        straggler_factor=plan_straggler_factor(plan, profile, num_microbatches),
        sites=locate_sites(plan, profile),
        runs_library=runs_library(plan),
    )
    return scale_to_measured_step(plan, cost_model)


def _sustained_efficiency(plan: ResolvedPlan, profile: Profile) -> Ratio:
    """Return the fraction of peak FLOP/s that the plan's large GEMMs sustain.

    bf16 uses the profile's `bf16_efficiency`, if it has one, unless kernels are compiled.
    """
    is_slow = plan.training.precision == "bf16" and plan.model.kernels != "compiled"
    return (is_slow and profile.bf16_efficiency) or profile.sustained_efficiency


def plan_straggler_factor(plan: ResolvedPlan, profile: Profile, num_microbatches: Count) -> Ratio:
    """Return the kernel time of the slowest GPU relative to the mean.

    The random variation per pass excludes contention within a node, because a late GPU runs alone.
    With parameter servers the factor is 1, because the other GPUs keep the links busy in the
    meantime.
    """
    if plan.synchronization.scheme == "parameter-server":
        return 1.0
    pass_spread = profile.pass_spread / node_contention_slowdown(plan)
    persistent_factor = straggler_slowdown(profile.device_spread, plan.world_size, 1)
    return persistent_factor * straggler_slowdown(pass_spread, plan.world_size, num_microbatches)
