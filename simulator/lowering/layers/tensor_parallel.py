"""The collectives around tensor-parallel GEMMs.

They follow Megatron-LM (arXiv:1909.08053, section 3; arXiv:2205.05198, section 4.2.2):

* A column-parallel layer all-reduces its input gradient. With sequence parallelism it
  reduce-scatters it instead, and all-gathers its input before both forward and backward.
* A row-parallel layer or vocabulary-parallel embedding all-reduces its output. With sequence
  parallelism it reduce-scatters it instead, and all-gathers its output gradient before backward.
* The heads of multi-head latent attention share a rotary key, which is treated as a column-parallel
  layer's input, except that it is not all-gathered again (d98e8a64, multi_latent_attention.py).

If the producing kernel quantizes a GEMM operand, its all-gather is quantized too. The
vocabulary-parallel loss adds three all-reduces of one fp32 value per token: the maximum, the sum of
exponentials and the target logit (in the loss's dtype). Without it, the logits are all-gathered.

Transformers wraps each linear layer on its own. Q, K, V, gate and up then all-reduce one input
gradient each, so a Llama block has seven all-reduces instead of four.

Async TP splits the tokens into one chunk per TP rank. The GEMM of the local chunk (time g) runs
before or after the collective (time m), and one GEMM of all other chunks (time G) overlaps it:

    T = g + max(G, m)

G counts as one GEMM because chunks on different streams fill the SMs that the others leave idle.

Limits: async TP ignores torch's copy of the local chunk and its barriers. Chunks travel as fast as
the NCCL collective and slow kernels as much, although copy engines may differ in both. No SMs are
reserved, whereas Transformer Engine's chunked reduce-scatter takes 16 to 24 of 132.

Source: for async TP, Wang et al., ASPLOS 2023 (doi 10.1145/3567955.3567959), the idea only, from
memory; TransformerEngine v0.8, pytorch/csrc/comm_gemm_overlap.h (`split_overlap_ag`,
`split_overlap_rs`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from rehearsal.models.elementwise.elementwise_functions import LatentHeads
from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split
from rehearsal.simulator.lowering.layers.dtensor_sequence_parallel import (
    all_gather_with_reorder,
    quantized_size_ratio,
    reduce_with_reorder,
)
from rehearsal.simulator.lowering.layers.pass_options import PassOptions
from rehearsal.simulator.primitives.workload import (
    Message,
    OverlappedMessage,
    Pattern,
    SequenceItem,
)
from rehearsal.units import Bytes

_FP32_BYTES = 4

GemmBuilder = Callable[[ShardSpec], tuple[KernelWork, ...]]


def async_all_gather_gemm(
    message: Message, gemm: GemmBuilder, shard: ShardSpec
) -> list[SequenceItem]:
    """Overlap an all-gather with the GEMM that reads its result."""
    overlapped = OverlappedMessage(message, _remote_chunks_gemm(gemm, shard))
    return [overlapped, *_local_chunk_gemm(gemm, shard)]


def async_gemm_reduce_scatter(
    message: Message, gemm: GemmBuilder, shard: ShardSpec
) -> list[SequenceItem]:
    """Overlap a GEMM with the reduce-scatter of its output.

    A final kernel sums all TP ranks' partial outputs for the local tokens.
    """
    bytes_accessed = message.num_bytes * (shard.tp_size + 1) / shard.tp_size
    sum_kernel = memory_kernel(f"{message.name} sum", bytes_accessed)
    overlapped = OverlappedMessage(message, _remote_chunks_gemm(gemm, shard))
    return [*_local_chunk_gemm(gemm, shard), overlapped, sum_kernel]


def _local_chunk_gemm(build_gemm: GemmBuilder, shard: ShardSpec) -> tuple[KernelWork, ...]:
    return build_gemm(replace(shard, samples=shard.samples / shard.tp_size))


def _remote_chunks_gemm(build_gemm: GemmBuilder, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return async TP's GEMM over the other ranks' tokens, with one launch per rank."""
    num_remote_chunks = shard.tp_size - 1
    kernels = build_gemm(replace(shard, samples=shard.samples * num_remote_chunks / shard.tp_size))
    return tuple(
        replace(kernel, launches=kernel.launches * num_remote_chunks) for kernel in kernels
    )


def is_tensor_parallel(operator: Operator, shard: ShardSpec) -> bool:
    """Return whether the operator is sharded across tensor-parallel ranks."""
    return operator.split is not Split.NONE and shard.tp_size > 1


def tp_forward(
    operator: Linear | Embedding, layer: Layer, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    """Return the forward kernels and collectives of a tensor-parallel operator."""
    if operator.split is Split.COLUMN and isinstance(operator, Linear):
        items = _column_forward(operator, shard, options)
        if layer.role == "head" and options.gathers_logits:
            items += _gather_columns(operator.name, _output_bytes(operator, shard))
        elif operator.is_gathered:
            # Unfused projections are separate modules, and each gathers its own output.
            widths = operator.split_sizes if operator.is_unfused else (operator.out_features,)
            for width in widths:
                module = replace(operator, out_features=width)
                items += _gather_columns(operator.name, _output_bytes(module, shard))
        elif layer.role == "head":
            # The vocabulary-parallel loss all-reduces three values per token instead of the logits.
            loss = layer.operators[-1]
            num_tokens = shard.samples * operator.rows_per_sample
            keeps_dtype = isinstance(loss, Elementwise) and loss.scales_with_dtype
            sizes = _FP32_BYTES, _FP32_BYTES, shard.dtype_bytes if keeps_dtype else _FP32_BYTES
            items += [_tp_message("loss", "all-reduce", size * num_tokens) for size in sizes]
        return items

    # A row-parallel GEMM or a sharded embedding leaves partial sums on each rank.
    is_sequence_parallel = shard.sp_size > 1
    pattern: Pattern = "reduce-scatter" if is_sequence_parallel else "all-reduce"
    size_ratio = options.input_grad_ratio if isinstance(operator, Embedding) else 1.0
    message = _tp_message(operator.name, pattern, size_ratio * _output_bytes(operator, shard))
    if options.async_tp and is_sequence_parallel and isinstance(operator, Linear):
        return async_gemm_reduce_scatter(message, operator.forward, shard)
    return [*operator.forward(shard), *reduce_with_reorder(message, shard, options)]


def _gather_columns(name: str, size: Bytes) -> list[SequenceItem]:
    """Return the all-gather of a tensor's columns, and the copy that interleaves the shards."""
    message = _tp_message(name, "all-gather", size)
    return [message, memory_kernel(f"{message.name} order", 2.0 * size)]


def _column_forward(operator: Linear, shard: ShardSpec, options: PassOptions) -> list[SequenceItem]:
    if shard.sp_size <= 1:
        return [*operator.forward(shard)]
    message = input_all_gather(operator, shard, options)
    if options.async_tp:
        return async_all_gather_gemm(message, operator.forward, shard)
    return [*all_gather_with_reorder(message, shard, options), *operator.forward(shard)]


def input_all_gather(operator: Linear, shard: ShardSpec, options: PassOptions) -> Message:
    """Return the all-gather of a column-parallel layer's input."""
    input_bytes = _input_bytes(operator, shard) * quantized_size_ratio(shard, options)
    return _tp_message(operator.name, "all-gather", input_bytes)


def tp_backward_input(
    operator: Linear | Embedding, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    """Return the kernels and collectives of a tensor-parallel operator's input gradient."""
    if operator.split is Split.COLUMN and isinstance(operator, Linear):
        return _column_backward_input(operator, shard, options)
    dgrad_kernels = operator.backward_input(shard)
    if isinstance(operator, Linear) and operator.is_gathered:
        # Every TP rank holds this layer's whole input, so each needs the whole gradient.
        gather = _gather_columns(f"{operator.name} gradient", _input_bytes(operator, shard))
        return [*dgrad_kernels, *gather]
    is_frozen_table = isinstance(operator, Embedding) and operator.is_frozen
    if shard.sp_size <= 1 or is_frozen_table:  # no gradient reaches a frozen table
        return [*dgrad_kernels]
    output_grad_bytes = _output_bytes(operator, shard) * quantized_size_ratio(shard, options)
    message = _tp_message(f"{operator.name} gradient", "all-gather", output_grad_bytes)
    if options.async_tp and isinstance(operator, Linear) and dgrad_kernels:
        return async_all_gather_gemm(message, operator.backward_input, shard)
    return [*all_gather_with_reorder(message, shard, options), *dgrad_kernels]


def _column_backward_input(
    operator: Linear, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    if not operator.needs_input_gradient:
        return []
    dgrad_kernels = operator.backward_input(shard)
    input_bytes = _input_bytes(operator, shard)
    is_sequence_parallel = shard.sp_size > 1
    pattern: Pattern = "reduce-scatter" if is_sequence_parallel else "all-reduce"
    grad_reduction = _tp_message(f"{operator.name} gradient", pattern, input_bytes)
    if options.reduces_each_projection:
        size = options.input_grad_ratio * input_bytes
        num_projections = len(operator.split_sizes) if operator.is_unfused else 1
        return [*dgrad_kernels, *[replace(grad_reduction, num_bytes=size)] * num_projections]
    if not is_sequence_parallel or options.uses_dtensor:
        return [*dgrad_kernels, *reduce_with_reorder(grad_reduction, shard, options)]
    input_bytes *= quantized_size_ratio(shard, options)
    input_gather = _tp_message(f"{operator.name} input", "all-gather", input_bytes)
    if options.overlaps_grad_gemms:
        return [OverlappedMessage(input_gather, dgrad_kernels), grad_reduction]
    return [input_gather, *dgrad_kernels, grad_reduction]


def rotary_key_collectives(
    operator: Operator, layer: Layer, shard: ShardSpec, *, is_backward: bool
) -> list[SequenceItem]:
    """Return the collective of MLA's shared rotary key or its gradient, if `operator` has one."""
    function = getattr(operator, "function", None)
    if shard.tp_size <= 1 or not isinstance(function, LatentHeads):
        return []
    seq_len = next(op.rows_per_sample for op in layer.operators if isinstance(op, Linear))
    size = shard.dtype_bytes * shard.samples * seq_len * function.qk_rope_head_dim
    if is_backward:
        pattern: Pattern = "reduce-scatter" if shard.sp_size > 1 else "all-reduce"
        return [_tp_message("rotary key gradient", pattern, size)]
    return [_tp_message("rotary key", "all-gather", size)] if shard.sp_size > 1 else []


def activation_all_gather(size: Bytes) -> Message:
    """Return the TP all-gather of a scattered activation of `size` bytes in total."""
    return _tp_message("received", "all-gather", size)


def _tp_message(name: str, pattern: Pattern, size: float) -> Message:
    return Message(f"{name} {pattern}", pattern, "tensor", size)


def _input_bytes(operator: Linear, shard: ShardSpec) -> float:
    return shard.dtype_bytes * shard.samples * operator.rows_per_sample * operator.in_features


def _output_bytes(operator: Linear | Embedding, shard: ShardSpec) -> float:
    output_width = operator.out_features if isinstance(operator, Linear) else operator.embedding_dim
    return shard.dtype_bytes * shard.samples * operator.rows_per_sample * output_width
