"""The private memory pool of CUDA graphs.

A graph replays fixed addresses. Its tensors therefore come from a pool that stays at its peak size,
that eager code cannot borrow from, and that the allocator cannot flush to avoid an OOM.

A graph of the whole step pools everything that the passes allocate, so the optimizer's temporaries
need memory of their own. Graphs of single modules share one pool. It holds their saved activations
for all micro-batches in flight, their backward passes' temporaries, and static copies of the hidden
states and their gradients.

Limits: the optimizer is not captured. A second graph for evaluation, the driver's memory for the
graphs, and blocks that `record_stream` withholds until the capture ends are not counted.

Source: torch 2.13, `cuda/graphs.py`; Megatron-Core 0.21, `full_cuda_graph.py` and
`transformer/cuda_graphs.py`; Transformer Engine @d0067d0d, `pytorch/graph.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import accumulate

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    apply_layer_overrides,
    block_input_bytes,
)
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.memory.layer_memory import activation_grad_bytes, weight_grad_bytes
from rehearsal.simulator.memory.lazy_gradients import sum_layer_bytes
from rehearsal.simulator.memory.tracker import MemoryTracker
from rehearsal.simulator.primitives.schedules.actions import RankSchedule
from rehearsal.units import Bytes, Ratio

_MICROBATCH_CHANGE = {"F": 1, "B": -1, "I": 0, "W": -1}


def idle_pool_bytes(
    tracker: MemoryTracker, schedule: RankSchedule, pass_bytes: Bytes, optimizer_bytes: Bytes
) -> Bytes:
    """Return what CUDA graphs add to a rank's reserved memory.

    Args:
        pass_bytes, optimizer_bytes: The peaks of the passes and of the optimizer step, without
            model states. In eager mode they share their blocks.
    """
    if tracker.plan.training.cuda_graph:
        return min(pass_bytes, optimizer_bytes)
    saved_bytes, added_bytes = _size_module_pool(tracker, schedule)
    eager_bytes = max(pass_bytes - saved_bytes, optimizer_bytes)
    return saved_bytes + added_bytes + eager_bytes - max(pass_bytes, optimizer_bytes)


def pin_cached_blocks(memory: MemoryBreakdown, fragmentation: Ratio) -> MemoryBreakdown:
    """Assign all of the allocator's unused blocks to the pool of a graph of the whole step."""
    cached_bytes = memory.allocator - fragmentation * memory.allocated
    return replace(memory, graph_pool=max(round(cached_bytes), 0.0))


def _size_module_pool(tracker: MemoryTracker, schedule: RankSchedule) -> tuple[Bytes, Bytes]:
    """Return the saved activations in the pool of module graphs, and the rest of that pool."""
    plan = tracker.plan
    saved = {}
    static = {}
    temporaries = 0.0
    for layer, memory in tracker.layer_memory.items():
        shard = apply_layer_overrides(plan, layer, plan.shard_spec)
        graphed = [(op, spec) for op, spec in iter_operator_shards(layer, shard) if spec.is_graphed]
        if not graphed:
            continue
        graphed_bytes = sum(op.saved_bytes(spec) for op, spec in graphed)
        # Checkpointing is taken to discard the same share inside and outside the graphs.
        all_bytes = saved_activation_bytes(layer, shard, "none")
        saved[layer] = memory.saved * graphed_bytes / all_bytes if graphed_bytes else 0.0
        static[layer] = block_input_bytes(layer, shard)
        cp_method = plan.layer_settings(layer).context_method
        for op, spec in graphed:
            grad_bytes = activation_grad_bytes(op, spec, cp_method)
            grad_bytes += min(weight_grad_bytes(op, spec), memory.weight_grad)
            temporaries = max(temporaries, grad_bytes + 2 * static[layer])
    static_bytes = _peak_in_flight(static, tracker, schedule)
    if not static_bytes:
        return 0.0, 0.0
    return _peak_in_flight(saved, tracker, schedule), static_bytes + temporaries


def _peak_in_flight(
    bytes_by_layer: Mapping[Layer, Bytes], tracker: MemoryTracker, schedule: RankSchedule
) -> Bytes:
    """Return the peak of memory that each layer holds from its forward to its backward pass."""
    stage_bytes = [sum_layer_bytes(bytes_by_layer, (lowered,)) for lowered in tracker.stages]
    changes = (_MICROBATCH_CHANGE[kind] * stage_bytes[stage] for stage, kind, _ in schedule)
    return max(accumulate(changes))
