"""Where DTensor's sequence parallelism differs from Megatron-LM's.

* A column-parallel layer saves its gathered input, which Megatron-LM all-gathers again in
  backward. The reduction of its input gradient never overlaps with a GEMM.
* Each replicated weight has a gradient all-reduce in every backward pass, whereas Megatron-LM
  has one per step for all. A row-parallel bias needs none: its output gradient was all-gathered.
* A replicated embedding all-gathers its output gradient.
* Under fp8, all-gathers carry the cast values instead of 16-bit ones.
* Tensors are batch-first, not sequence-first. With a micro-batch size above 1, shards are
  therefore not contiguous, and are copied before a reduce-scatter and after an all-gather.

Async TP needs no such copy, because the producing kernel writes contiguous chunks. It does not
apply to input gradients: they sum several GEMMs, and the compiler decomposes only a GEMM whose
output is sent directly.

Limits: the copies are separate kernels, although a compiler may fuse some of them.

Source: the collectives that torch 2.13 issues; its `_functional_collectives.py` and
`_inductor/fx_passes/micro_pipeline_tp.py` for copies and chunks; pytorch/ao,
`float8_tensor_parallel.py` for fp8.
"""

from __future__ import annotations

from rehearsal.models.kernel_work import ShardSpec, memory_kernel
from rehearsal.models.operators import Embedding, Operator, Split
from rehearsal.simulator.lowering.layers.parameter_tensors import operator_param_tensors
from rehearsal.simulator.lowering.layers.pass_options import PassOptions
from rehearsal.simulator.primitives.workload import Message, Pattern, SequenceItem
from rehearsal.units import Bytes, Ratio


def quantized_size_ratio(shard: ShardSpec, options: PassOptions) -> Ratio:
    """Return the factor by which casting before a collective shrinks its message.

    This applies to DTensor, and to Transformer Engine's fused casts.
    """
    if options.uses_dtensor:
        return (shard.quantized_dtype_bytes or shard.dtype_bytes) / shard.dtype_bytes
    return shard.gemm_input_dtype_bytes / shard.dtype_bytes


def all_gather_with_reorder(
    message: Message, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    """Return a sequence-parallel all-gather, followed by DTensor's layout copy if needed."""
    return [message, *_reorder_copy(message, shard, options)]


def reduce_with_reorder(
    message: Message, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    """Return a tensor-parallel reduction, preceded by any layout copy."""
    return [*_reorder_copy(message, shard, options), message]


def _reorder_copy(message: Message, shard: ShardSpec, options: PassOptions) -> list[SequenceItem]:
    """Return the layout copy that DTensor needs for more than one sample."""
    if not options.uses_dtensor or shard.sp_size <= 1 or shard.samples * shard.cp_size <= 1:
        return []
    return [memory_kernel(f"{message.name} order", 2.0 * message.num_bytes)]


def add_dtensor_collectives(
    operator: Operator, shard: ShardSpec, dgrad_items: list[SequenceItem], options: PassOptions
) -> list[SequenceItem]:
    """Add DTensor's collectives to Megatron-LM's input-gradient work of a replicated operator."""
    if operator.split is not Split.NONE or not operator.parameters:
        return dgrad_items
    if shard.experts.gathers_tokens and operator.name == "router":  # it saw all tokens
        return dgrad_items
    if isinstance(operator, Embedding):
        size = shard.dtype_bytes * shard.samples * operator.rows_per_sample * operator.embedding_dim
        message = _grad_message(operator, "all-gather", size)
        return [*all_gather_with_reorder(message, shard, options), *dgrad_items]
    all_reduces = [
        _grad_message(operator, "all-reduce", shard.dtype_bytes * size)
        for size, _ in operator_param_tensors(operator, shard.tp_size)
    ]
    return [*dgrad_items, *all_reduces]


def _grad_message(operator: Operator, pattern: Pattern, size: Bytes) -> Message:
    return Message(f"{operator.name} gradient {pattern}", pattern, "tensor", size)
