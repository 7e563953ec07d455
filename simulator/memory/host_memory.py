"""The host RAM that offloading needs.

The CPU optimizer holds the optimizer state, the master weights and gradients of the same dtype.
Each rank holds its own shard, or a full copy without ZeRO.

Limits: the data loader, checkpoint loading and pinned staging buffers are not counted. Every GPU of
a node is assumed to need as much as the worst pipeline rank.

Source: DeepSpeed, `estimate_zero2_model_states_mem_needs` and its ZeRO-3 counterpart,
from memory: 16 bytes per parameter with Adam, and 18 with the parameters offloaded.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass
from math import ceil

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.optimizer_step import ema_bytes
from rehearsal.simulator.lowering.data_parallel.scheme_selection import select_scheme
from rehearsal.simulator.lowering.layers.offload import (
    offloaded_activation_bytes,
    weight_shard_bytes,
)
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.stage_lowering import count_params_by_zero_stage, get_rank_stages
from rehearsal.simulator.memory.other_models import reference_shard_bytes
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.timing.parameter_servers import build_parameter_servers
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes


@dataclass(frozen=True, slots=True)
class HostMemory:
    """The bytes of offloaded tensors in the RAM of one node."""

    weights: Bytes = 0.0
    gradients: Bytes = 0.0
    optimizer: Bytes = 0.0
    activations: Bytes = 0.0

    @property
    def total(self) -> Bytes:
        """The host RAM of all offloaded weights, gradients, optimizer state and activations [B]."""
        return float(sum(astuple(self)))


def estimate_host_memory(job: ScheduledPlan) -> HostMemory:
    """Return the host RAM of the node that needs the most."""
    plan = job.resolved
    if not plan.training.offloads:
        return HostMemory()
    rank_memories = (rank_host_memory(job, rank) for rank in range(plan.parallelism.pipeline))
    largest_memory = max(rank_memories, key=lambda memory: memory.total)
    gpus_per_node = min(plan.cluster.gpus_per_node, plan.world_size)
    return HostMemory(*(gpus_per_node * size for size in astuple(largest_memory)))


def estimate_server_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the host RAM per GPU for the fp32 weights and optimizer state of colocated servers."""
    servers = build_parameter_servers(plan, plan.built_cluster, plan.profile)
    if servers.is_dedicated:
        return 0.0
    share = ceil(len(servers.shard_fractions) / plan.cluster.nodes) / servers.effective_servers
    num_params = min(share, 1.0) * plan.built_model.parameters / plan.cluster.gpus_per_node
    return num_params * (get_dtype_bytes("fp32") + plan.optimizer.rule.state_bytes("fp32"))


def rank_host_memory(job: ScheduledPlan, rank: int) -> HostMemory:
    """Return the host RAM that one GPU of a pipeline rank offloads to."""
    plan = job.resolved
    rank_stages = get_rank_stages(job.stages, rank)
    training = plan.training
    precision = plan.optimizer.state_precision
    num_updated = select_scheme(plan).num_updated_params(count_params_by_zero_stage(rank_stages))
    state_bytes = plan.optimizer.cpu_state_bytes
    layer_runs = [layer_run for lowered in rank_stages for layer_run in lowered.stage.layer_runs()]
    weight_bytes = sum(count * weight_shard_bytes(plan, layer) for layer, count in layer_runs)
    weight_bytes += ema_bytes(plan) * num_updated
    weight_bytes += reference_shard_bytes(plan, job.stages, rank)
    num_updated *= training.cpu_update_fraction
    # Without master weights, offloaded parameters are the optimizer's own copy.
    is_shared = training.offload_parameters and precision != "fp32"
    if not is_shared:
        state_bytes += get_dtype_bytes(precision)
    return HostMemory(
        weights=weight_bytes if training.offload_parameters else 0.0,
        gradients=num_updated * get_dtype_bytes(precision),
        optimizer=num_updated * state_bytes,
        activations=_peak_offloaded_activations(job, rank),
    )


def _peak_offloaded_activations(job: ScheduledPlan, rank: int) -> Bytes:
    """Return the peak bytes that a rank's in-flight micro-batches offload."""
    plan = job.resolved
    shard = job.resolved.shard_spec

    def layer_bytes(layer: Layer) -> Bytes:
        layer_shard = apply_layer_overrides(plan, layer, shard)
        return offloaded_activation_bytes(plan, layer, layer_shard)

    stages = (lowered.stage for lowered in get_rank_stages(job.stages, rank))
    bytes_by_stage = {
        stage.index: sum(count * layer_bytes(layer) for layer, count in stage.layer_runs())
        for stage in stages
    }
    resident_bytes = peak_bytes = 0.0
    for stage, kind, _ in job.schedule[rank]:
        # F offloads the activations, and B or I brings them back.
        resident_bytes += bytes_by_stage[stage] * {"F": 1, "W": 0}.get(kind, -1)
        peak_bytes = max(peak_bytes, resident_bytes)
    return peak_bytes
