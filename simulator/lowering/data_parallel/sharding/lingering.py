"""Tensors that FSDP keeps alive while the backward pass goes through the blocks.

* The root unit is reduce-scattered last, so the gradient of a head in it waits.
* FSDP1 reshards a frozen unit from a hook on the unit's inputs, and removes these hooks
  only when the backward pass has ended. Under reentrant checkpointing the inputs are
  leaves, so every block's input stays alive, and its gradient too.

Source: torch 2.13, `distributed/fsdp/_runtime_utils.py`,
`_register_post_backward_reshard_only_hook`; `tests/torch/test_fsdp1_hooks.py` runs it.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.lowering.data_parallel.sharding.segments import ShardedSegment
from rehearsal.simulator.lowering.data_parallel.sharding.units import has_root_embeddings
from rehearsal.simulator.lowering.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, build_shard_spec
from rehearsal.simulator.lowering.stage_partition import count_layer_params
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes


def iter_retained_bytes(
    plan: Plan, segments: tuple[ShardedSegment, ...], stages: tuple[LoweredStage, ...]
) -> Iterator[Bytes]:
    """Yield, per segment, the bytes that earlier segments of its pass keep alive."""
    retained_by_layer = _retained_bytes_by_layer(plan, stages[0])
    for segment in segments:
        span = segment.span
        is_block = span and segment.action.kind == "B" and not span.unit.is_root
        yield sum(retained_by_layer[span.last_layer + 1 :]) if span and is_block else 0.0


def _retained_bytes_by_layer(plan: Plan, lowered: LoweredStage) -> list[Bytes]:
    """Return the bytes that each layer's backward pass leaves allocated."""
    parallelism, shard = plan.parallelism, build_shard_spec(plan)
    if parallelism.zero != 3 or parallelism.num_stages > 1:
        return []
    is_reentrant = parallelism.recompute == "full" and not parallelism.recompute_stops
    has_hooks = parallelism.fsdp_version == 1 and is_reentrant
    has_root = has_root_embeddings(plan)
    dtype_bytes = get_dtype_bytes(plan.training.precision)
    retained = []
    for layer in lowered.stage.layers:
        size = 0.0
        if layer.role == "block" and layer.frozen_operators and has_hooks:
            elements = shard.samples * layer.output_elements / shard.sp_size
            size = 2 * shard.dtype_bytes * elements
        elif layer.role == "head" and has_root and not layer.tied_to:
            num_params = count_layer_params(layer, parallelism.tensor, 1, is_tied_copy=False)
            size = dtype_bytes * num_params
        retained.append(size)
    return retained
