"""The memory that the caching allocator reserves under PyTorch's FSDP.

Each CUDA stream has its own pool of blocks, so the reserve is the sum of the streams' peaks, even
if these occur at different times:

* The all-gather stream holds two units at once. A third segment remains from a unit that was too
  small to be reused.
* The reduce-scatter stream holds all sharded gradients. It cannot reuse the blocks of activations,
  nor those of gradients that have accumulated unsharded.
* FSDP1 concatenates a unit's gradients on the all-gather stream, which created its parameters.
  FSDP2 copies the parameters out, so that they and their gradients belong to the compute stream.
* FSDP1 copies offloaded shards to the GPU on a further stream, which holds two of each size.
* A reference model has its own streams.

Source: torch 2.16, `CUDACachingAllocator.cpp`, `fsdp/_runtime_utils.py`, `fsdp/_init_utils.py` and
`fsdp/_fully_shard/_fsdp_collectives.py`; memory snapshots of the Trainer on the mock GPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from heapq import nlargest

from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import get_unit_spans
from rehearsal.simulator.memory.buffers import copies_offloaded_shards
from rehearsal.simulator.memory.fsdp2_buffers import whole_reference_bytes
from rehearsal.simulator.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.memory.resident import ResidentMemory
from rehearsal.simulator.memory.tracker import OBJECTIVE_LAYER, MemoryTracker
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Bytes, Count


def estimate_fsdp_reserve(
    tracker: MemoryTracker,
    resident: ResidentMemory,
    snapshots: Sequence[MemorySnapshot],
    pass_peak: MemorySnapshot,
    profile: Profile,
) -> Bytes:
    """Return the reserved bytes of all streams, given the live tensors wherever they can peak."""
    plan = tracker.plan
    states = resident.states
    sharding = tracker.plan.sharding
    assert sharding
    spans = get_unit_spans(plan, sharding, tracker.stages)[0]
    units = list(dict.fromkeys(span.unit for span in spans))
    sizes = [sharding.param_dtype_bytes * (u.num_gathered_params + u.padding) for u in units]
    # In an expandable segment, the head takes the place of the slightly smaller embedding.
    reuses_embedding = plan.training.expandable_segments and len(sizes) > 1
    gather_pool = _sum_cached(sizes[:-1] if reuses_embedding else sizes)
    reference_pool = whole_reference_bytes(plan)
    steady_bytes = states.weights + states.optimizer + resident.dispatcher.tensors
    is_deferred = not sharding.reduces_every_microbatch
    forward_bytes = gather_pool
    if plan.has_dtensor_parameters:
        prefetched_bytes = sizes[len(sizes) // 2] if len(units) > 1 else 0.0  # one block
        if not plan.parallelism.reshard:  # all other buffers are copied-out parameters
            forward_bytes = max(sizes)
            prefetched_bytes = 0.0
        if is_deferred:  # the buffers count only what unsharded gradients take beyond their shards
            steady_bytes += states.gradients
    else:
        grad_sizes = [sharding.grad_dtype_bytes * unit.num_params for unit in units]
        gather_pool += sum(grad_sizes) + max(grad_sizes) if is_deferred else _sum_cached(grad_sizes)
        if copies_offloaded_shards(plan):
            gather_pool += 2 * sum(set(sizes)) / sharding.num_shards
        prefetched_bytes = forward_bytes = gather_pool

    def on_compute_stream(snapshot: MemorySnapshot) -> Bytes:
        if snapshot.layer == OBJECTIVE_LAYER:
            return snapshot.total - min(snapshot.buffers, prefetched_bytes) - reference_pool
        is_forward = snapshot.action and snapshot.action.kind == "F"
        gathered_bytes = min(snapshot.buffers, forward_bytes if is_forward else prefetched_bytes)
        return snapshot.total - snapshot.gradients - gathered_bytes

    # The tracker's peak also has the freed blocks that are not reused, such as 16-bit logits.
    matches = (s for s in snapshots if (s.action, s.layer) == (pass_peak.action, pass_peak.layer))
    with_freed = pass_peak._replace(buffers=next(matches, MemorySnapshot()).buffers)
    pass_bytes = max(map(on_compute_stream, [*snapshots, with_freed]))
    tensor_bytes = steady_bytes + max(pass_bytes, resident.optimizer_temp_bytes)
    root_and_block = sum(unit.num_gathered_params for unit in units[:2])
    compute_pool = max(tensor_bytes, states.weights + _wrapping_bytes(plan, root_and_block))
    compute_pool += profile.allocator_share * tensor_bytes
    # An fp32 shard has 16-bit copies for its all-gather and its reduce-scatter.
    trained_bytes = sharding.param_dtype_bytes * max(unit.num_params for unit in units)
    shard_copies = (2 * trained_bytes + reference_pool) / sharding.num_shards
    return compute_pool + gather_pool + reference_pool + states.gradients + shard_copies


def _sum_cached(sizes: Iterable[Bytes]) -> Bytes:
    """Return the three largest sizes, of which at most two are equal."""
    return sum(nlargest(3, (size for size, n in Counter(sizes).items() for _ in range(min(n, 2)))))


def _wrapping_bytes(plan: ResolvedPlan, num_params: Count) -> Bytes:
    """Return what stays cached once the Trainer's FSDP1 has moved, broadcast and joined a unit."""
    shape = plan.built_model.shape
    if plan.has_dtensor_parameters or not plan.traits.runs_hf_trainer or shape is None:
        return 0.0
    dtype_bytes = plan.frozen_dtype_bytes if plan.model.lora_rank else plan.param_dtype_bytes
    # The flat parameter reuses the broadcast's memory only if that is one segment.
    num_copies = 2 if shape.tied or plan.training.expandable_segments else 3
    return num_copies * dtype_bytes * num_params
