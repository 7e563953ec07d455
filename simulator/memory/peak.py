"""Find the peak GPU memory of a step, its breakdown and where it occurs.

Weights, optimizer state and all but the lazily allocated gradients are always resident.
`MemoryTracker` follows everything else along each rank's schedule.

Limits: the caching allocator is not simulated. It reserves the tracked blocks plus a fixed
fraction.

Source: Rajbhandari et al., arXiv:1910.02054, section 3 (states); Korthikanti et al.,
arXiv:2205.05198, section 4 (activations).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from math import inf
from operator import add
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Convolution
from rehearsal.simulator.cost_models.convolutions.algorithm_selection import conv_workspace_bytes
from rehearsal.simulator.cost_models.convolutions.rates import ConvRates
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.data_parallel.embedding_tables import embedding_table_state_bytes
from rehearsal.simulator.lowering.data_parallel.model_states import ModelStateBytes, frozen_bytes
from rehearsal.simulator.lowering.data_parallel.muon import adam_moment_bytes
from rehearsal.simulator.lowering.data_parallel.scheme_selection import (
    DataParallelScheme,
    select_scheme,
    total_state_bytes,
)
from rehearsal.simulator.lowering.data_parallel.sharding.state_memory import padding_state_bytes
from rehearsal.simulator.lowering.layers.parameter_tensors import layer_param_sizes
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    count_params_by_zero_stage,
    distinct_layers,
    get_rank_stages,
    get_stage_layers,
)
from rehearsal.simulator.memory.breakdown import MemoryBreakdown, PeakMemory
from rehearsal.simulator.memory.live_tensors import find_live_peak, supports_live_peak
from rehearsal.simulator.memory.oom_risk import release_cached_blocks
from rehearsal.simulator.memory.other_models import (
    reference_weight_bytes,
    uncast_head_bytes,
)
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.memory.tracker import MemoryTracker, estimate_memory_by_layer
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.pricing.scheduled_plan import ScheduledPlan
from rehearsal.simulator.primitives.schedules.actions import PassKind, Schedule
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, Count, Ratio

_PASS_DESCRIPTIONS: Mapping[PassKind, str] = {
    "F": "forward pass",
    "B": "backward pass",
    "I": "input-gradient pass",
    "W": "weight-gradient pass",
}

_REDUCE_BUCKET_SIZE: Count = 5e8
_SUB_GROUP_SIZE: Count = 2 * _REDUCE_BUCKET_SIZE


def num_updated_at_once(plan: ResolvedPlan, shard_params: Count) -> Count:
    """Return how many parameters of an optimizer shard are copied and updated together.

    DeepSpeed's ZeRO-3 updates one sub-group at a time (`sub_group_size`).
    """
    has_groups = plan.traits.updates_in_sub_groups and plan.parallelism.zero > 2
    return min(shard_params, _SUB_GROUP_SIZE) if has_groups else shard_params


def update_temp_bytes_per_param(plan: ResolvedPlan) -> Bytes:
    """Return the optimizer step's temporary bytes per parameter, including `foreach` buffers."""
    return plan.optimizer.temp_bytes + plan.optimizer.foreach_temp_bytes


def grad_copy_block_bytes(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], shard_params: Count
) -> Bytes:
    """Return the memory reserved for DeepSpeed's gradient copies in an optimizer step [B].

    At the end of a step, ZeRO-1 and ZeRO-2 copy gradients into buckets for the reduction. They then
    copy each tensor of the local shard to fp32 for the fp16 overflow check, and to fp64 for the
    norm. Finally they copy the whole shard into one flat buffer of its own dtype and one of fp32.
    Each copy takes the smallest free block that fits, or a new one. Activation blocks are too
    small, and torch releases none.

    Limits: the local shard is assumed to contain as much of the largest tensor as fits.

    Source: DeepSpeed of February 2022, `runtime/zero/stage_1_and_2.py` (`allreduce_bucket`,
    `_has_inf_or_nan`, `get_grad_norm_direct`, `step`), `stage3.py` and `config.py`.
    """
    parallelism, training = plan.parallelism, plan.training
    dtype_bytes = get_dtype_bytes(training.gradient_precision)
    has_tied_copy = plan.has_tied_embedding_copy
    sizes_by_layer = (
        layer_param_sizes(layer, parallelism.tensor, is_tied_copy=has_tied_copy)
        for layer in {layer for lowered in stages for layer in lowered.stage.layers}
    )
    max_tensor_size = max((size for sizes in sizes_by_layer for size in sizes), default=0.0)
    transient_sizes: list[Bytes] = []
    if parallelism.zero == 1:  # ZeRO-2 and ZeRO-3 keep their buckets allocated
        num_grads = sum(lowered.num_params for lowered in stages)
        bucket_size = min(num_grads, max(_REDUCE_BUCKET_SIZE, max_tensor_size))
        transient_sizes.append(dtype_bytes * bucket_size)
    tensor_size = min(max_tensor_size, shard_params)
    transient_sizes += [4.0 * tensor_size] * (training.precision == "fp16") + [8.0 * tensor_size]
    return _simulate_allocator(transient_sizes, (dtype_bytes * shard_params, 4.0 * shard_params))


def _simulate_allocator(
    transient_sizes: Iterable[Bytes], persistent_sizes: Iterable[Bytes]
) -> Bytes:
    """Return the bytes that a best-fit allocator reserves.

    Each transient block is freed before the next. The persistent blocks follow and are live
    together.
    """
    free_blocks: list[Bytes] = []
    allocated_bytes = 0.0
    for size in transient_sizes:
        if size > max(free_blocks, default=0.0):
            free_blocks.append(size)
    for size in persistent_sizes:
        allocated_bytes += size
        best_fit = min((block for block in free_blocks if block >= size), default=None)
        if best_fit is not None:
            free_blocks.remove(best_fit)
            free_blocks.append(best_fit - size)
    return allocated_bytes + sum(free_blocks)


def peak_breakdown_and_rank(job: ScheduledPlan) -> tuple[MemoryBreakdown, int]:
    """Return the peak memory breakdown and the pipeline rank that has it."""
    peak_memory = find_peak(job)
    return peak_memory.breakdown, peak_memory.rank


def find_peak(
    job: ScheduledPlan, limit: Bytes = inf, ranks: tuple[int, ...] | None = None
) -> PeakMemory:
    """Return the peak GPU memory of a plan under its pipeline schedule.

    The search covers the pipeline `ranks`, by default all of them. It ends at the first rank that
    needs more than `limit` bytes. The result is cached across networks.
    """
    profile = job.cost_model.profile
    conv_settings = job.cost_model.device_rates.convolution_rates, profile.convolutions
    allocator_constants = profile.allocator_share, profile.transient_scale, profile.device_overhead
    scheduled_plan = job.with_schedule(job.schedule)
    cache_key = _PeakKey(
        job.stages, job.schedule, conv_settings, allocator_constants, limit, scheduled_plan
    )
    peak = _cached_peak(cache_key, ranks)
    capacity = job.cluster.device.memory
    if peak.breakdown.total <= capacity or not supports_live_peak(job.resolved):
        return peak
    released = release_cached_blocks(peak.breakdown, capacity, profile.allocator_share)
    return peak._replace(breakdown=released)


@dataclass(frozen=True, slots=True)
class _PeakKey:
    """Cache key with everything that a plan's memory depends on.

    Fields:
        stages: Compared by identity, which stands in for the plan.
        algorithms: The rates and names of the convolution algorithms.
        constants: The profile's `allocator_share`, `transient_scale` and `device_overhead`.
    """

    stages: tuple[LoweredStage, ...]
    schedule: Schedule = field(hash=False)  # slow to hash, rarely differs
    algorithms: tuple[ConvRates, tuple[str, ...]]
    constants: tuple[Ratio, Ratio, Bytes]
    limit: Bytes
    job: ScheduledPlan = field(compare=False)


@lru_cache(maxsize=64)
def _cached_peak(key: _PeakKey, ranks: tuple[int, ...] | None) -> PeakMemory:
    job, limit = key.job, key.limit
    # Footprints depend on neither the schedule nor the limit, so all of those share an entry.
    footprints = _build_footprints(replace(key, schedule=(), limit=inf))
    worst_peak: PeakMemory | None = None
    max_total = -inf
    for rank in ranks or footprints.candidate_ranks:
        rank_peak = _scale_transients(_rank_peak(job, rank, footprints), job.profile)
        if (total := rank_peak.breakdown.total) > max_total:
            worst_peak, max_total = rank_peak, total
        if max_total > limit:
            break
    assert worst_peak
    return worst_peak


def _scale_transients(peak: PeakMemory, profile: Profile) -> PeakMemory:
    """Apply the calibrated factor to the tensors that depend on the library's implementation."""
    scale, old = profile.transient_scale, peak.breakdown
    if scale == 1:
        return peak
    new = replace(
        old,
        activations=scale * old.activations,
        working=scale * old.working,
        buffers=scale * old.buffers,
    )
    allocator = old.allocator + profile.allocator_share * (new.allocated - old.allocated)
    return peak._replace(breakdown=replace(new, allocator=allocator))


class _RankFootprints(NamedTuple):
    """The resident memory of every pipeline rank, and the tracker of its activations.

    `candidate_ranks` are the ranks that can have the highest peak.
    """

    tracker: MemoryTracker
    resident: tuple[_ResidentMemory, ...]
    candidate_ranks: Sequence[int]


@lru_cache(maxsize=64)
def _build_footprints(key: _PeakKey) -> _RankFootprints:
    job = key.job
    scheme = select_scheme(job.resolved)
    first_rank_by_layers: dict[tuple[tuple[Layer, ...], ...], int] = {}
    resident: list[_ResidentMemory] = []
    for rank in range(job.resolved.parallelism.pipeline):
        rank_stages = get_rank_stages(job.stages, rank)
        identical_rank = first_rank_by_layers.setdefault(get_stage_layers(rank_stages), rank)
        if identical_rank == rank:
            resident.append(_resident_memory(job, scheme, rank))
        else:
            resident.append(_ResidentMemory(rank_stages, *resident[identical_rank][1:]))
    tracker = MemoryTracker.build(job.resolved, scheme, job.stages, _workspace_bytes(job))
    is_decreasing = _later_ranks_need_less(job.resolved, tracker)
    ranks = first_rank_by_layers.values() if is_decreasing else range(len(resident))
    return _RankFootprints(tracker, tuple(resident), tuple(ranks))


def _later_ranks_need_less(plan: ResolvedPlan, tracker: MemoryTracker) -> bool:
    """Return whether no rank needs more memory than an earlier one with the same layers.

    That holds if their schedules differ only in the warm-up, forward passes only allocate and
    backward passes only free. ZeRO-2 and ZeRO-3 are excluded, because their buffers depend on the
    order of the passes.
    """
    parallelism = plan.parallelism
    is_in_place = parallelism.zero == 1 and not parallelism.layers and parallelism.fsdp_version != 1
    has_extras = (
        tracker.new_grad_bytes or tracker.early_input_bytes or tracker.retained_output_bytes
    )
    return (
        SCHEDULES[parallelism.schedule].differs_only_in_warmup
        and (is_in_place or plan.sharding is None)
        and not has_extras
    )


def min_required_bytes(job: ScheduledPlan, ranks: tuple[int, ...] | None = None) -> Bytes:
    """Return a lower bound on the peak GPU memory under any pipeline schedule.

    It covers model states, CUDA context and libraries.
    """
    scheme = select_scheme(job.resolved)
    pipeline_ranks = ranks or range(job.resolved.parallelism.pipeline)
    state_bytes = (sum(rank_state_bytes(job, rank, scheme)) for rank in pipeline_ranks)
    return max(state_bytes) * (1 + job.profile.allocator_share) + job.profile.device_overhead


class _ResidentMemory(NamedTuple):
    """A rank's model states and optimizer temporaries, which no pipeline schedule changes."""

    stages: tuple[LoweredStage, ...]
    states: ModelStateBytes
    num_updated_at_once: Count
    optimizer_temp_bytes: Bytes


def _resident_memory(job: ScheduledPlan, scheme: DataParallelScheme, rank: int) -> _ResidentMemory:
    plan, rank_stages = job.resolved, get_rank_stages(job.stages, rank)
    shard_params = scheme.num_updated_params(count_params_by_zero_stage(rank_stages))
    num_updated = num_updated_at_once(plan, shard_params)
    states = rank_state_bytes(job, rank, scheme)
    temp_bytes = update_temp_bytes_per_param(plan) * num_updated
    return _ResidentMemory(rank_stages, states, num_updated, temp_bytes)


def rank_state_bytes(
    job: ScheduledPlan, rank: int, scheme: DataParallelScheme | None = None
) -> ModelStateBytes:
    """Return the model states on a GPU of a pipeline rank, with a reference's and a critic's."""
    plan = job.resolved
    scheme = scheme or select_scheme(plan)
    rank_stages = get_rank_stages(job.stages, rank)
    states = _model_state_bytes(plan, scheme, rank_stages)
    if plan.training.objective == "supervised":
        return states
    if plan.training.objective == "ppo":
        critic_plan, stages = get_role_stages(plan, job.stages, "critic")
        critic_states = _model_state_bytes(critic_plan, scheme, get_rank_stages(stages, rank))
        states = ModelStateBytes(*map(add, states, critic_states))
    weights = states.weights + reference_weight_bytes(plan, job.stages, rank)
    return states._replace(weights=weights - uncast_head_bytes(plan, rank_stages))


def _model_state_bytes(
    plan: ResolvedPlan, scheme: DataParallelScheme, stages: tuple[LoweredStage, ...]
) -> ModelStateBytes:
    """Return a GPU's model-state bytes, including frozen weights and embedding tables."""
    weights, gradients, optimizer = total_state_bytes(scheme, count_params_by_zero_stage(stages))
    embedding_table_bytes = embedding_table_state_bytes(plan, [lowered.stage for lowered in stages])
    padding = padding_state_bytes(plan, stages)
    return ModelStateBytes(
        weights
        + frozen_bytes(plan, [lowered.stage for lowered in stages])
        + embedding_table_bytes.weights
        + padding.weights,
        gradients + embedding_table_bytes.gradients + padding.gradients,
        optimizer
        + embedding_table_bytes.optimizer
        + padding.optimizer
        + adam_moment_bytes(plan, scheme, stages),
    )


def _peak_snapshot(job: ScheduledPlan, rank: int, footprints: _RankFootprints) -> MemorySnapshot:
    """Return the memory in use at the moment when a rank's passes need the most.

    Overlapped passes of one stage alternate layer by layer, so the backward pass frees what the
    forward pass allocates. They need one layer more than sequential passes.
    """
    plan, rank_schedule = job.resolved, job.schedule[rank]
    rank_stages = footprints.resident[rank].stages
    is_paired = plan.parallelism.num_stages == 1 and plan.parallelism.overlaps_passes
    if not is_paired or plan.num_microbatches == 1:
        return footprints.tracker.find_peak_snapshot(rank_stages, rank_schedule)
    unpaired = tuple(sorted(rank_schedule, key=lambda action: action.microbatch))
    snapshot = footprints.tracker.find_peak_snapshot(rank_stages, unpaired)
    memory_by_layer = estimate_memory_by_layer(plan, rank_stages)
    extra_layer_bytes = max(
        memory_by_layer[layer].saved for layer in memory_by_layer if layer.role == "block"
    )
    return snapshot._replace(activations=snapshot.activations + extra_layer_bytes)


def _rank_peak(job: ScheduledPlan, rank: int, footprints: _RankFootprints) -> PeakMemory:
    plan = job.resolved
    rank_stages, states, num_updated, optimizer_temp = footprints.resident[rank]
    snapshot = _peak_snapshot(job, rank, footprints)
    lazy_grad_bytes = footprints.tracker.lazy_grad_bytes(rank_stages)
    optimizer_snapshot = MemorySnapshot(working=optimizer_temp, gradients=lazy_grad_bytes)
    copy_block_bytes = 0.0
    if plan.training.gradient_copies:
        # The optimizer's copies follow the last gradient and need new blocks.
        new_blocks = grad_copy_block_bytes(plan, rank_stages, num_updated)
        copy_block_bytes = max(snapshot.total, lazy_grad_bytes) + new_blocks
    # Activations are freed before the optimizer runs, so the two peaks do not add up.
    if optimizer_snapshot.total > snapshot.total:
        snapshot = optimizer_snapshot
    unallocated_grads = lazy_grad_bytes - snapshot.gradients
    allocated = sum(states) - lazy_grad_bytes + snapshot.total
    breakdown = MemoryBreakdown(
        weights=states.weights,
        gradients=states.gradients - unallocated_grads,
        optimizer=states.optimizer,
        activations=snapshot.activations,
        working=snapshot.working,
        workspace=snapshot.workspace,
        buffers=snapshot.buffers,
        allocator=job.profile.allocator_share * allocated
        + max(copy_block_bytes - snapshot.total, 0.0),
        overhead=job.profile.device_overhead,
        updating=optimizer_snapshot.working + unallocated_grads,
    )
    reserved_peak = PeakMemory(breakdown, rank, _describe_snapshot(snapshot))
    if supports_live_peak(plan):
        return _with_live_tensors(job, footprints, reserved_peak)
    return reserved_peak


def _with_live_tensors(
    job: ScheduledPlan, footprints: _RankFootprints, reserved_peak: PeakMemory
) -> PeakMemory:
    """Split the peak reserved memory into live tensors and unused allocator cache."""
    _, states, _, optimizer_temp = footprints.resident[0]
    snapshot, lazy_grad_bytes = find_live_peak(footprints.tracker, job.schedule[0])
    optimizer_snapshot = MemorySnapshot(working=optimizer_temp, gradients=lazy_grad_bytes)
    snapshot = optimizer_snapshot if optimizer_snapshot.total > snapshot.total else snapshot
    unallocated_grads = lazy_grad_bytes - snapshot.gradients
    live_breakdown = replace(
        reserved_peak.breakdown,
        gradients=states.gradients - unallocated_grads,
        activations=snapshot.activations,
        working=snapshot.working,
        buffers=snapshot.buffers,
        updating=optimizer_temp + unallocated_grads,
    )
    cached_bytes = max(reserved_peak.breakdown.reserved - live_breakdown.allocated, 0.0)
    if job.resolved.model.kernels == "xla":
        cached_bytes = job.profile.allocator_share * live_breakdown.allocated
    breakdown = replace(live_breakdown, allocator=cached_bytes)
    return PeakMemory(breakdown, reserved_peak.rank, _describe_snapshot(snapshot))


def _workspace_bytes(job: ScheduledPlan) -> dict[tuple[Layer, PassKind], Bytes]:
    """Return each layer's largest convolution workspace, by pass kind."""
    plan = job.resolved
    workspaces: dict[tuple[Layer, PassKind], Bytes] = {}
    for layer in filter(_has_convolutions, distinct_layers(job.stages)):
        shard = apply_layer_overrides(plan, layer, plan.shard_spec)
        recompute = plan.layer_settings(layer).recompute
        is_recomputed = layer.role == "block" and recompute == "full"
        for direction, kernel in _iter_conv_kernels(layer, shard):
            rates = job.cost_model.device_rates.convolution_rates
            size = conv_workspace_bytes(kernel, rates, job.cost_model.profile.convolutions)
            for kind in _passes_running(direction, is_recomputed=is_recomputed):
                workspaces[layer, kind] = max(workspaces.get((layer, kind), 0.0), size)
    return workspaces


def _has_convolutions(layer: Layer) -> bool:
    return any(isinstance(operator, Convolution) for operator in layer.operators)


def _iter_conv_kernels(layer: Layer, shard: ShardSpec) -> Iterator[tuple[PassKind, KernelWork]]:
    """Yield a layer's convolution kernels as fprop (F), dgrad (I) or wgrad (W)."""
    for operator in layer.operators:
        if not isinstance(operator, Convolution):
            continue
        kernels_by_kind: dict[PassKind, tuple[KernelWork, ...]] = {
            "F": operator.forward(shard),
            "I": operator.backward_input(shard),
            "W": operator.backward_weight(shard),
        }
        for kind, kernels in kernels_by_kind.items():
            yield from ((kind, kernel) for kernel in kernels)


def _passes_running(direction: PassKind, *, is_recomputed: bool) -> tuple[PassKind, ...]:
    """Return the pass kinds that run a convolution's fprop, dgrad or wgrad kernel."""
    if direction == "F":
        return ("F", "B", "I") if is_recomputed else ("F",)
    return ("B", "I") if direction == "I" else ("B", "W")


def _describe_snapshot(snapshot: MemorySnapshot) -> str:
    if snapshot.action is None:
        return "optimizer step"
    stage, kind, microbatch = snapshot.action
    description = f"{_PASS_DESCRIPTIONS[kind]} of stage {stage}, micro-batch {microbatch}"
    return f"{description} ({snapshot.layer})" if snapshot.layer else description
