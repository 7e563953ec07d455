"""Find the peak GPU memory of a step, its breakdown and where it occurs.

Weights, optimizer state and all but the lazily allocated gradients are always resident.
`MemoryTracker` follows everything else along each rank's schedule.

Limits: the caching allocator is not simulated. It reserves the tracked blocks plus a fixed
fraction, and under FSDP the pools of further streams (`fsdp_pools.py`).

A higher ZeRO stage usually needs less memory. ZeRO-3 can need more than ZeRO-2 where it keeps most
parameters gathered next to their shards, as in a PyTorch pipeline.

Source: Rajbhandari et al., arXiv:1910.02054, section 3 (states); Korthikanti et al.,
arXiv:2205.05198, section 4 (activations).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field, replace
from functools import lru_cache
from itertools import chain
from math import inf

from rehearsal.models.kernel_work import KernelWork
from rehearsal.models.model import Layer
from rehearsal.models.operators import Convolution
from rehearsal.models.records import record
from rehearsal.simulator.algorithms.convolutions.algorithm_selection import conv_workspace_bytes
from rehearsal.simulator.algorithms.convolutions.rates import ConvRates
from rehearsal.simulator.lowering.layers.per_layer_sharding import apply_layer_overrides
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    distinct_layers,
    get_rank_stages,
    get_stage_layers,
)
from rehearsal.simulator.memory.breakdown import EVALUATION_PASS, MemoryBreakdown, PeakMemory
from rehearsal.simulator.memory.fsdp2_buffers import runs_torch_fsdp
from rehearsal.simulator.memory.fsdp_pools import estimate_fsdp_reserve
from rehearsal.simulator.memory.graph_pool import idle_pool_bytes, pin_cached_blocks
from rehearsal.simulator.memory.host_memory import estimate_server_bytes, rank_host_memory
from rehearsal.simulator.memory.lazy_gradients import frees_gradients, sum_layer_bytes
from rehearsal.simulator.memory.live_tensors import list_live_snapshots, supports_live_peak
from rehearsal.simulator.memory.nccl_buffers import estimate_buffer_growth
from rehearsal.simulator.memory.oom_risk import get_allocator_share, release_cached_blocks
from rehearsal.simulator.memory.other_models import find_evaluation_peak
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.memory.quantized_loading import find_loading_peak
from rehearsal.simulator.memory.resident import (
    ResidentMemory,
    estimate_resident_memory,
    flattens_on_device,
    rank_state_bytes,
)
from rehearsal.simulator.memory.tracker import MemoryTracker
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import PassKind, Schedule
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.cache import override_profile
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes, Ratio

_PASS_DESCRIPTIONS: Mapping[PassKind, str] = {
    "F": "forward pass",
    "B": "backward pass",
    "I": "input-gradient pass",
    "W": "weight-gradient pass",
}


def peak_breakdown_and_rank(job: ScheduledPlan) -> tuple[MemoryBreakdown, int]:
    """Return the peak memory breakdown and the pipeline rank that has it."""
    peak_memory = find_peak(job)
    return peak_memory.breakdown, peak_memory.rank


def find_peak(
    job: ScheduledPlan, limit: Bytes = inf, ranks: tuple[int, ...] | None = None
) -> PeakMemory:
    """Return the peak GPU memory of a plan under its pipeline schedule.

    The search covers the pipeline `ranks`, by default all of them. It ends once a rank
    needs more than `limit` bytes. The result is cached across networks.
    """
    profile = job.cost_model.profile
    conv_settings = job.cost_model.device_rates.convolution_rates, profile.convolutions
    share = get_allocator_share(job.resolved, profile)
    allocator_constants = share, profile.transient_scale, profile.device_overhead
    scheduled_plan = job.with_schedule(job.schedule)
    gpu_settings = conv_settings, allocator_constants, flattens_on_device(job)
    cache_key = _PeakKey(job.stages, job.schedule, *gpu_settings, limit, scheduled_plan)
    if job.cluster.device.shares_host_memory:
        pipeline_ranks = ranks or range(job.resolved.parallelism.pipeline)
        peaks = (_add_host_memory(job, _cached_peak(cache_key, (rank,))) for rank in pipeline_ranks)
        peak = max(peaks, key=lambda peak: peak.breakdown.total)
    else:
        peak = _cached_peak(cache_key, ranks)
    if nccl_bytes := estimate_buffer_growth(job.resolved):
        overhead = peak.breakdown.overhead + nccl_bytes
        peak = peak._replace(breakdown=replace(peak.breakdown, overhead=overhead))
    capacity = job.cluster.device.memory
    if peak.breakdown.total > capacity and supports_live_peak(job.resolved):
        peak = peak._replace(breakdown=release_cached_blocks(peak.breakdown, capacity, share))
    loading = find_loading_peak(job.resolved, job.cluster.device, profile)
    return loading if loading and loading.breakdown.total > peak.breakdown.total else peak


def _add_host_memory(job: ScheduledPlan, peak: PeakMemory) -> PeakMemory:
    plan = job.resolved
    scheme = job.resolved.data_parallel
    host_bytes = rank_host_memory(job, peak.rank).total if plan.training.offloads else 0.0
    if scheme.uses_servers and not scheme.serves_on_devices:
        host_bytes += estimate_server_bytes(plan)
    return peak._replace(breakdown=replace(peak.breakdown, host=host_bytes))


def min_required_bytes(job: ScheduledPlan, ranks: tuple[int, ...] | None = None) -> Bytes:
    """Return a lower bound on the peak GPU memory under any pipeline schedule.

    It covers model states, CUDA context and libraries.
    """
    pipeline_ranks = ranks or range(job.resolved.parallelism.pipeline)
    state_bytes = max(sum(rank_state_bytes(job, rank)) for rank in pipeline_ranks)
    share = get_allocator_share(job.resolved, job.profile)
    return state_bytes * (1 + share) + job.profile.device_overhead


@record()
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
    flattens_on_device: bool
    limit: Bytes
    job: ScheduledPlan = field(compare=False)


@lru_cache(maxsize=64)
def _cached_peak(key: _PeakKey, ranks: tuple[int, ...] | None) -> PeakMemory:
    # Footprints depend on neither the schedule nor the limit, so all of those share an entry.
    tracker, resident, candidate_ranks = _build_footprints(replace(key, schedule=(), limit=inf))
    first, *others = ranks or candidate_ranks
    peaks = []
    # If any rank is over the limit, one at an end of the pipeline usually is.
    for rank in (first, *reversed(others)):
        peak = _find_rank_peak(key.job, rank, tracker, resident[rank])
        peaks.append(_scale_transients(peak, *key.constants[:2]))
        if peaks[-1].breakdown.total > key.limit:
            break
    return max(peaks, key=lambda peak: (peak.breakdown.total, -peak.rank))


@lru_cache(maxsize=64)
def _build_footprints(key: _PeakKey) -> tuple[MemoryTracker, list[ResidentMemory], Sequence[int]]:
    """Return the tracker, each rank's resident memory, and the ranks that can have the peak."""
    job = key.job
    plan = key.job.resolved
    first_rank_by_layers: dict[tuple[tuple[Layer, ...], ...], int] = {}
    resident: list[ResidentMemory] = []
    for rank in range(plan.parallelism.pipeline):
        layers = get_stage_layers(get_rank_stages(job.stages, rank))
        first_rank = first_rank_by_layers.setdefault(layers, rank)
        is_new = first_rank == rank
        resident.append(estimate_resident_memory(job, rank) if is_new else resident[first_rank])
    tracker = _get_tracker(_TrackerKey(job.stages, tuple(_workspace_bytes(job).items()), plan))
    is_decreasing = _later_ranks_need_less(plan, tracker)
    ranks = first_rank_by_layers.values() if is_decreasing else range(len(resident))
    return tracker, resident, tuple(ranks)


@record()
class _TrackerKey:
    """Cache key of a tracker, which depends on the GPU only through convolution workspaces."""

    stages: tuple[LoweredStage, ...]
    workspaces: tuple[tuple[tuple[Layer, PassKind], Bytes], ...]
    plan: ResolvedPlan = field(compare=False)


@lru_cache(maxsize=16)
def _get_tracker(key: _TrackerKey) -> MemoryTracker:
    return MemoryTracker(key.plan, key.stages, dict(key.workspaces))


_cached_snapshot = lru_cache(maxsize=128)(MemoryTracker.find_peak_snapshot)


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


def _find_rank_peak(
    job: ScheduledPlan, rank: int, tracker: MemoryTracker, resident: ResidentMemory
) -> PeakMemory:
    """Return the peak of one rank: its tensors, and what the allocator reserves beyond them."""
    plan = job.resolved
    rank_stages = get_rank_stages(job.stages, rank)
    profile = override_profile(job.profile, allocator_share=get_allocator_share(plan, job.profile))
    pass_peak = _cached_snapshot(tracker, rank_stages, job.schedule[rank])
    lazy_grad_bytes = sum_layer_bytes(tracker.new_grad_bytes, rank_stages)
    breakdown, snapshot = _build_breakdown(resident, pass_peak, lazy_grad_bytes, profile)
    if supports_live_peak(plan):
        # The tracked blocks are not all live at once. The others are in the allocator's cache.
        snapshots, live_grad_bytes = list_live_snapshots(tracker, job.schedule[0])
        live_peak = max(snapshots, key=lambda snapshot: snapshot.total)
        live, snapshot = _build_breakdown(resident, live_peak, live_grad_bytes, profile)
        live = replace(live, workspace=breakdown.workspace)
        reserved_bytes = breakdown.reserved
        if runs_torch_fsdp(plan):
            reserved_bytes = estimate_fsdp_reserve(tracker, resident, snapshots, pass_peak, profile)
        cached_bytes = max(reserved_bytes - live.allocated, 0.0)
        if plan.model.kernels == "xla":
            cached_bytes = profile.allocator_share * live.allocated
        breakdown = replace(live, allocator=cached_bytes)
    if plan.training.cuda_graph or plan.training.cuda_graph_modules:
        optimizer_bytes = resident.optimizer_temp_bytes + lazy_grad_bytes
        pool = idle_pool_bytes(tracker, job.schedule[rank], pass_peak.total, optimizer_bytes)
        breakdown = replace(breakdown, allocator=breakdown.allocator + pool, graph_pool=pool)
    if plan.training.cuda_graph:
        breakdown = pin_cached_blocks(breakdown, profile.allocator_share)
    if plan.batch.evaluation:
        evaluation = find_evaluation_peak(job, rank, rank_stages)
        # `zero_grad` frees neither DDP's buckets nor the flat shards of DeepSpeed's ZeRO-3.
        is_flat = plan.traits.keeps_gradient_partitions and plan.parallelism.zero == 3
        num_freed = 0.0
        if frees_gradients(plan) and not is_flat:
            num_freed = sum(lowered.num_params for lowered in rank_stages)
        freed_bytes = min(plan.grad_dtype_bytes * num_freed, resident.states.gradients)
        idle = resident._replace(grad_copy_bytes=None)
        memory, highest = _build_breakdown(idle, evaluation, freed_bytes, profile)
        if highest is evaluation and memory.allocated > breakdown.allocated:
            # The allocator still has the blocks of the training step.
            pool = breakdown.graph_pool
            cached_bytes = max(memory.allocator + pool, breakdown.reserved - memory.allocated)
            memory = replace(memory, allocator=cached_bytes, graph_pool=pool)
            return PeakMemory(memory, rank, f"{EVALUATION_PASS} ({evaluation.layer})")
    return PeakMemory(breakdown, rank, _describe_snapshot(snapshot))


def _build_breakdown(
    resident: ResidentMemory, pass_peak: MemorySnapshot, lazy_grad_bytes: Bytes, profile: Profile
) -> tuple[MemoryBreakdown, MemorySnapshot]:
    """Return the memory at the peak of the passes or in the optimizer step, whichever is more."""
    states, temp_bytes, grad_copy_bytes, dispatcher, placeholder_bytes = resident
    # Activations are freed before the optimizer runs, so the two peaks do not add up.
    optimizer_step = MemorySnapshot(working=temp_bytes, gradients=lazy_grad_bytes)
    snapshot = optimizer_step if optimizer_step.total > pass_peak.total else pass_peak
    resident_bytes = sum(states) - lazy_grad_bytes + dispatcher.tensors + placeholder_bytes
    allocator_bytes = profile.allocator_share * (resident_bytes + snapshot.total)
    if grad_copy_bytes is not None:
        # The optimizer's copies follow the last gradient and need new blocks.
        reserved_bytes = max(pass_peak.total, lazy_grad_bytes) + grad_copy_bytes
        allocator_bytes += max(reserved_bytes - snapshot.total, 0.0)
    unallocated_grads = lazy_grad_bytes - snapshot.gradients
    breakdown = MemoryBreakdown(
        weights=states.weights,
        gradients=max(states.gradients - unallocated_grads, 0.0),  # these round differently
        optimizer=states.optimizer,
        activations=snapshot.activations,
        working=snapshot.working + placeholder_bytes,
        workspace=snapshot.workspace,
        buffers=snapshot.buffers + dispatcher.tensors,
        allocator=allocator_bytes,
        overhead=profile.device_overhead + dispatcher.external,
        updating=temp_bytes + unallocated_grads,
    )
    return breakdown, snapshot


def _scale_transients(peak: PeakMemory, share: Ratio, scale: Ratio) -> PeakMemory:
    """Apply the calibrated factor to the tensors that depend on the library's implementation."""
    old = peak.breakdown
    if scale == 1:
        return peak
    new = replace(
        old,
        activations=scale * old.activations,
        working=scale * old.working,
        buffers=scale * old.buffers,
    )
    allocator = old.allocator + share * (new.allocated - old.allocated)
    return peak._replace(breakdown=replace(new, allocator=allocator))


def _workspace_bytes(job: ScheduledPlan) -> dict[tuple[Layer, PassKind], Bytes]:
    """Return each layer's largest convolution workspace, by pass kind."""
    plan = job.resolved
    algorithms = job.cost_model.profile.convolutions
    rates = job.cost_model.device_rates.convolution_rates

    def largest(kernels_by_conv: Iterable[tuple[KernelWork, ...]]) -> Bytes:
        kernels = chain.from_iterable(kernels_by_conv)
        return max(
            (conv_workspace_bytes(kernel, rates, algorithms) for kernel in kernels), default=0.0
        )

    workspaces: dict[tuple[Layer, PassKind], Bytes] = {}
    for layer in distinct_layers(job.stages):
        convs = [operator for operator in layer.operators if isinstance(operator, Convolution)]
        if not convs:
            continue
        shard = apply_layer_overrides(plan, layer, plan.shard_spec)
        fprop = largest(conv.forward(shard) for conv in convs)
        dgrad = largest(conv.backward_input(shard) for conv in convs)
        wgrad = largest(conv.backward_weight(shard) for conv in convs)
        if layer.role == "block" and plan.layer_settings(layer).recompute == "full":
            dgrad = max(dgrad, fprop)  # the backward pass first repeats the forward pass
        # A split backward pass has an input-gradient (I) and a weight-gradient (W) half.
        workspaces[layer, "F"] = fprop
        workspaces[layer, "B"] = max(dgrad, wgrad)
        workspaces[layer, "I"] = dgrad
        workspaces[layer, "W"] = wgrad
    return workspaces


def _describe_snapshot(snapshot: MemorySnapshot) -> str:
    if snapshot.action is None:
        return "optimizer step"
    stage, kind, microbatch = snapshot.action
    description = f"{_PASS_DESCRIPTIONS[kind]} of stage {stage}, micro-batch {microbatch}"
    return f"{description} ({snapshot.layer})" if snapshot.layer else description
