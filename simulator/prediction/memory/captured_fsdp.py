"""The live tensors of a captured model under FSDP2, hook by hook.

An all-gather fills a flat buffer, which is then copied out into the parameters. The forward pass
keeps that buffer until the next unit's copy-out. The backward pass frees it after the copy and
prefetches the next unit into a new one. Unsharded gradients are copied into the reduce-scatter
input, which lives until the next reduce-scatter starts. The root unit's parameters and unsharded
gradients live until the backward pass ends.

Source: torch 2.13, `_fsdp_param_group.py` (`wait_for_unshard`, `pre_backward`,
`post_backward`) and `_fsdp_collectives.py` (`foreach_reduce`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.data_parallel.sharding.config import (
    ShardingConfig,
    get_sharding_config,
)
from rehearsal.simulator.lowering.data_parallel.sharding.units import ShardingUnit, get_unit_spans
from rehearsal.simulator.lowering.layers.layer_shard_spec import block_input_bytes, layer_shard_spec
from rehearsal.simulator.lowering.stage_lowering import build_shard_spec
from rehearsal.simulator.lowering.stage_partition import count_layer_params
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.layer_memory import LayerMemory
from rehearsal.simulator.prediction.memory.pass_memory import MemorySnapshot
from rehearsal.simulator.prediction.memory.tracker import MemoryTracker
from rehearsal.simulator.primitives.schedules.actions import Action, RankSchedule
from rehearsal.topologies.units import Bytes


class _LayerCall(NamedTuple):
    """One call of a layer in its FSDP unit.

    Fields:
        gathered_bytes: The unit's unsharded parameters; 0 for the root unit.
        grad_bytes: The layer's unsharded gradients in the compute dtype.
        new_grad_bytes: The gradient shards that its reduce-scatter allocates.
    """

    layer: Layer
    memory: LayerMemory
    unit: ShardingUnit
    gathered_bytes: Bytes
    grad_bytes: Bytes
    output_bytes: Bytes
    new_grad_bytes: Bytes


def is_captured_fsdp(plan: Plan) -> bool:
    """Return whether a plan runs a captured model under FSDP2's default prefetch."""
    sharding, training = get_sharding_config(plan), plan.training
    if sharding is None or plan.build_model().layers[0].measurements is None:
        return False
    is_default = sharding.prefetch == 1 and sharding.reduces_every_microbatch
    is_fsdp2 = sharding.zero_stage == 3 and sharding.has_copy_out
    is_unsupported = sharding.gathers_per_weight or training.gradient_copies or training.offload
    return is_fsdp2 and is_default and not (is_unsupported or plan.parallelism.layers)


def iter_fsdp_snapshots(
    tracker: MemoryTracker, rank_schedule: RankSchedule, new_grad_bytes: Mapping[Layer, Bytes]
) -> Iterator[MemorySnapshot]:
    """Yield the memory snapshots of the last micro-batch."""
    plan, sharding = tracker.plan, get_sharding_config(tracker.plan)
    assert sharding
    parallelism, default_shard = plan.parallelism, build_shard_spec(plan)
    spans = get_unit_spans(plan, sharding, tracker.stages)[0]
    calls = []
    for layer, span in zip(tracker.stages[0].stage.layers, spans, strict=True):
        shard = layer_shard_spec(parallelism, layer, default_shard)
        num_params = count_layer_params(
            layer, parallelism.tensor, parallelism.expert, is_tied_copy=False
        )
        calls.append(
            _LayerCall(
                layer,
                tracker.layer_memory[layer],
                span.unit,
                0.0 if span.unit.is_root else _gathered_bytes(sharding, span.unit),
                sharding.param_dtype_bytes * num_params,
                block_input_bytes(layer, shard),
                new_grad_bytes.get(layer, 0.0),
            )
        )
    root = next((span.unit for span in spans if span.unit.is_root), ShardingUnit("root", 0.0))
    forward = next(action for action in reversed(rank_schedule) if action.kind == "F")
    yield from _forward_snapshots(calls, _gathered_bytes(sharding, root), forward)
    yield from _backward_snapshots(calls, sharding, root, rank_schedule[-1])


def _gathered_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    return sharding.param_dtype_bytes * (unit.num_gathered_params + unit.padding)


def _forward_snapshots(
    calls: Sequence[_LayerCall], root_bytes: Bytes, action: Action
) -> Iterator[MemorySnapshot]:
    saved_bytes, gathered_bytes, flat_buffer = 0.0, root_bytes, root_bytes
    for call in calls:
        unit_bytes, name = call.gathered_bytes, call.layer.name
        if unit_bytes:
            buffers = gathered_bytes + flat_buffer + 2 * unit_bytes
            yield MemorySnapshot(saved_bytes, 0.0, 0.0, buffers, action, name)
            flat_buffer = unit_bytes
        buffers = gathered_bytes + flat_buffer + unit_bytes
        yield MemorySnapshot(saved_bytes, call.memory.forward_peak, 0.0, buffers, action, name)
        saved_bytes += call.memory.saved
        gathered_bytes += unit_bytes * _stays_gathered(call)


def _stays_gathered(call: _LayerCall) -> bool:
    """Return whether a block stays gathered from its forward to its backward pass."""
    return not call.unit.reshard_after_forward


def _backward_snapshots(
    calls: Sequence[_LayerCall], sharding: ShardingConfig, root: ShardingUnit, action: Action
) -> Iterator[MemorySnapshot]:
    saved_bytes = sum(call.memory.saved for call in calls)
    gathered_bytes = _gathered_bytes(sharding, root) + sum(
        other_call.gathered_bytes * _stays_gathered(other_call) for other_call in calls
    )
    prefetches = _iter_prefetch_bytes(calls)
    flat_buffer = next(prefetches, 0.0)
    root_grads = reduce_input = grad_shards = 0.0

    def snapshot(call: _LayerCall, working: Bytes, buffers: Bytes) -> MemorySnapshot:
        return MemorySnapshot(
            saved_bytes,
            working,
            0.0,
            gathered_bytes + buffers,
            action,
            call.layer.name,
            grad_shards,
        )

    for index, call in reversed([*enumerate(calls)]):
        memory, unit_bytes = call.memory, 0.0
        if (
            _is_regathered(call)
            and call.layer.measurements
            and call.layer.measurements.has_backward
        ):
            unit_bytes = call.gathered_bytes
            yield snapshot(call, call.output_bytes, root_grads + reduce_input + 2 * unit_bytes)
            flat_buffer = next(prefetches, 0.0)
        working = memory.recomputed + (memory.allocating_peak or 0.0)
        yield snapshot(call, working, root_grads + reduce_input + flat_buffer + unit_bytes)
        saved_bytes -= memory.saved
        gathered_bytes -= call.gathered_bytes * _stays_gathered(call)
        if call.unit.is_root:
            root_grads += call.grad_bytes
        elif call.unit.num_params:
            reduce_input = _reduce_scatter_input_bytes(sharding, call.unit)
            input_grad_bytes = calls[index - 1].output_bytes if index else 0.0
            unsharded_grads = max(call.grad_bytes, reduce_input / sharding.num_shards)
            buffers = root_grads + reduce_input + flat_buffer + unsharded_grads
            yield snapshot(call, input_grad_bytes, buffers)
            grad_shards += call.new_grad_bytes
    gathered_bytes = 0.0
    reduce_input = _reduce_scatter_input_bytes(sharding, root)
    unsharded_grads = max(root_grads, reduce_input / sharding.num_shards)
    yield snapshot(calls[0], 0.0, flat_buffer + reduce_input + unsharded_grads)


def _iter_prefetch_bytes(calls: Sequence[_LayerCall]) -> Iterator[Bytes]:
    """Yield the flat buffer sizes in backward order; 0 for a repeated block."""
    previous_block = None
    for index, call in reversed([*enumerate(calls)]):
        if call.layer.measurements and _is_regathered(call):
            block = call.layer.measurements.reused_layer or index
            yield call.gathered_bytes * (block != previous_block)
            previous_block = block


def _is_regathered(call: _LayerCall) -> bool:
    is_resharded_block = bool(call.gathered_bytes) and not _stays_gathered(call)
    return is_resharded_block and call.unit.is_gathered_in_backward


def _reduce_scatter_input_bytes(sharding: ShardingConfig, unit: ShardingUnit) -> Bytes:
    return sharding.grad_dtype_bytes * (unit.num_params + unit.padding)
