"""Build the kernels and messages of a layer's forward and backward passes.

Sibling modules supply the collectives of tensor, expert, context and spatial parallelism.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.attention_layers.state_space_scan import ChunkedScan
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.fine_tuning.objective_heads import ObjectiveLoss, find_tiled_logits
from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.model import Layer
from rehearsal.models.operators import (
    Convolution,
    Elementwise,
    Embedding,
    EmbeddingAllToAll,
    EmbeddingBag,
    Linear,
    Operator,
    Split,
)
from rehearsal.models.operators.fp8_casts import (
    backward_cast_kernels,
    forward_cast_kernels,
    transpose_kernels,
)
from rehearsal.simulator.lowering.layers.checkpoint_policy import (
    iter_recomputed_operators,
    select_recomputed_operators,
)
from rehearsal.simulator.lowering.layers.context_parallel import (
    cp_attention_backward,
    cp_attention_forward,
    cp_scan_backward,
    cp_scan_forward,
)
from rehearsal.simulator.lowering.layers.cuda_graphs import mark_graphed
from rehearsal.simulator.lowering.layers.dtensor_sequence_parallel import (
    add_dtensor_collectives,
    all_gather_with_reorder,
)
from rehearsal.simulator.lowering.layers.expert_parallel import (
    build_routing_task,
    iter_operator_shards,
    iter_recomputed_messages,
    token_exchange_backward,
    token_exchange_forward,
)
from rehearsal.simulator.lowering.layers.halo_exchange import build_halo_exchange
from rehearsal.simulator.lowering.layers.pass_options import DEFAULT_PASS_OPTIONS, PassOptions
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    block_input_bytes,
    cp_input_collective,
)
from rehearsal.simulator.lowering.layers.recompute_early_stop import operators_until_early_stop
from rehearsal.simulator.lowering.layers.tensor_parallel import (
    activation_all_gather,
    input_all_gather,
    is_tensor_parallel,
    rotary_key_collectives,
    tp_backward_input,
    tp_forward,
)
from rehearsal.simulator.lowering.stage_partition import count_operator_params
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.sections.value_types import PER_OP_RECOMPUTE_MODES, Recompute
from rehearsal.simulator.primitives.schedules.actions import PassKind
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, Repeat, SequenceItem

_GEMM_KINDS = ("matrix", "grouped")
OperatorBackward = tuple[tuple[SequenceItem, ...], tuple[KernelWork, ...]]
"""An operator's input-gradient items and weight-gradient kernels."""


@dataclass(frozen=True, slots=True)
class LayerPasses:
    """The kernels and messages of one layer's forward and backward passes.

    Fields:
        backward: The full backward pass (B), preceded by any recomputation.
        backward_input: The same without the weight gradients (I).
        backward_weight: The weight gradients (W), which need no communication of their own.
        operator_backwards: The full backward pass, grouped by operator.
        operator_forwards: Each operator's part of the forward pass.
    """

    forward: tuple[SequenceItem, ...]
    backward: tuple[SequenceItem, ...]
    backward_input: tuple[SequenceItem, ...]
    backward_weight: tuple[SequenceItem, ...]
    operator_backwards: tuple[OperatorBackward, ...]
    operator_forwards: tuple[Sequence[SequenceItem], ...] = ()

    def items(self, kind: PassKind) -> tuple[SequenceItem, ...]:
        """Return the kernels and messages of one kind of pass."""
        return {
            "F": self.forward,
            "B": self.backward,
            "I": self.backward_input,
            "W": self.backward_weight,
        }[kind]


def build_layer_passes(
    layer: Layer,
    shard: ShardSpec,
    recompute: Recompute,
    options: PassOptions = DEFAULT_PASS_OPTIONS,
) -> LayerPasses:
    """Return the cached forward and backward kernels and messages of `layer` on one GPU."""
    # 2 and 2.0 are the same cache key but can round differently, so add the type.
    samples_type = type(shard.samples).__name__
    return _cached_layer_passes(layer, shard, recompute, options, samples_type)


@lru_cache(maxsize=1024)
def _cached_layer_passes(
    layer: Layer, shard: ShardSpec, recompute: Recompute, options: PassOptions, _: str
) -> LayerPasses:
    if recompute == "none":
        return _build_plain_passes(layer, shard, options)
    # All modes share the kernels of the plain passes, which are then timed only once.
    plain = build_layer_passes(layer, shard, "none", options)
    if not (layer.is_block and layer.has_backward) or find_tiled_logits(layer):
        return plain
    items = _build_recompute(layer, shard, recompute, plain, options)
    return replace(
        plain,
        backward=(*items, *plain.backward),
        backward_input=(*items, *plain.backward_input),
        operator_backwards=((items, ()), *plain.operator_backwards[1:]),
    )


def _build_plain_passes(layer: Layer, shard: ShardSpec, options: PassOptions) -> LayerPasses:
    """Build the passes of a layer that recomputes nothing but tiled logits."""
    operators = tuple(iter_operator_shards(layer, shard))
    if options.gathers_logits:  # every TP rank computes the whole loss
        unsharded = replace(shard, tp_size=1, sp_size=1)
        operators = tuple(
            (op, unsharded if isinstance(op, Elementwise) and op.kind == "loss" else op_shard)
            for op, op_shard in operators
        )
    forward_by_operator = [
        mark_graphed(_operator_forward(operator, layer, operator_shard, options), operator_shard)
        for operator, operator_shard in operators
    ]
    input_gather = cp_input_collective("all-gather", layer, shard)
    forward = (*input_gather, *chain.from_iterable(forward_by_operator))
    if not layer.has_backward:
        return LayerPasses(forward if layer.has_forward else (), (), (), (), ())
    logits = find_tiled_logits(layer)
    recompute_items: tuple[SequenceItem, ...] = logits.forward(shard) if logits else ()
    backward: list[SequenceItem] = [*recompute_items]
    backward_input: list[SequenceItem] = [*recompute_items]
    backward_weight: list[SequenceItem] = []
    operator_backwards: list[OperatorBackward] = [(recompute_items, ())]
    for operator, operator_shard in reversed(operators):
        dgrad = mark_graphed(
            _operator_dgrad(operator, layer, operator_shard, options), operator_shard
        )
        wgrad = tuple(mark_graphed(_operator_wgrad(operator, operator_shard), operator_shard))
        may_overlap = options.overlaps_grad_gemms and operator.split is Split.COLUMN
        if may_overlap and dgrad and isinstance(reduction := dgrad[-1], Message):
            backward += [*dgrad[:-1], OverlappedMessage(reduction, wgrad)]
        else:
            backward += [*dgrad, *wgrad]
        backward_input += dgrad
        backward_weight += wgrad
        operator_backwards.append((tuple(dgrad), wgrad))

    input_grad_scatter = cp_input_collective("reduce-scatter", layer, shard)
    return LayerPasses(
        forward,
        (*backward, *input_grad_scatter),
        (*backward_input, *input_grad_scatter),
        tuple(backward_weight),
        (*operator_backwards, (input_grad_scatter, ())),
        tuple(forward_by_operator),
    )


def _build_recompute(
    layer: Layer,
    shard: ShardSpec,
    recompute: Recompute,
    plain: LayerPasses,
    options: PassOptions,
) -> tuple[SequenceItem, ...]:
    """Build the recomputation that precedes a block's backward pass."""
    if recompute == "full":
        recomputed_forward = plain.forward
        if options.early_stop:
            num_recomputed = len(operators_until_early_stop(layer.operators))
            recomputed_forward = (
                *cp_input_collective("all-gather", layer, shard),
                *chain.from_iterable(plain.operator_forwards[:num_recomputed]),
            )
        if options.gathers_saved_input and shard.tp_size > 1:
            input_gather = activation_all_gather(block_input_bytes(layer, shard))
            recomputed_forward = (input_gather, *recomputed_forward)
        return (Repeat(recomputed_forward, 1, "forward"),)
    if recompute in PER_OP_RECOMPUTE_MODES:
        items = [] if recompute == "elementwise" else [*_regather_inputs(layer, shard, options)]
        items += iter_recomputed_messages(layer, shard, resends_tokens=options.resends_tokens)
        for operator, operator_shard in iter_recomputed_operators(layer, shard, recompute):
            items += _recompute_operator(operator, operator_shard)
        return (Repeat(tuple(items), 1, "forward"),)
    recomputed_operators = select_recomputed_operators(layer, shard, early_stop=options.early_stop)
    forward = (
        mark_graphed(_operator_forward(op, layer, op_shard, options), op_shard)
        for op, op_shard in recomputed_operators
    )
    return (Repeat(tuple(chain.from_iterable(forward)), 1, "forward"),)


def _regather_inputs(
    layer: Layer, shard: ShardSpec, options: PassOptions
) -> Iterator[SequenceItem]:
    """Yield the input all-gathers that DTensor repeats only during recomputation."""
    if not options.uses_dtensor or shard.sp_size <= 1:
        return
    for operator, operator_shard in iter_operator_shards(layer, shard):
        if isinstance(operator, Linear) and operator.split is Split.COLUMN:
            message = input_all_gather(operator, operator_shard, options)
            yield from all_gather_with_reorder(message, operator_shard, options)


def _recompute_operator(operator: Operator, shard: ShardSpec) -> list[SequenceItem]:
    """Return an operator's recomputation kernels and any tensor-parallel all-reduce."""
    items: list[SequenceItem] = [*_input_casts(operator, shard), *operator.forward(shard)]
    if isinstance(operator, TokenExchange) and operator.direction == "dispatch":
        items.insert(0, build_routing_task(operator, shard))
    needs_all_reduce = operator.split is Split.ROW and shard.sp_size <= 1
    if isinstance(operator, Linear) and needs_all_reduce and shard.tp_size > 1:
        output_elements = operator.rows_per_sample * operator.out_features
        output_bytes = shard.dtype_bytes * shard.samples * output_elements
        name = f"{operator.name} all-reduce"
        items.append(Message(name, "all-reduce", "tensor", output_bytes))
    return items


def _operator_forward(
    operator: Operator, layer: Layer, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    if isinstance(operator, TokenExchange):
        return token_exchange_forward(operator, shard)
    if isinstance(operator, EmbeddingAllToAll):
        return [_embedding_all_to_all(operator, shard)]
    if isinstance(operator, FlashAttention) and shard.cp_size > 1:
        return cp_attention_forward(operator, shard, options.context)
    if isinstance(operator, ChunkedScan) and shard.cp_size > 1:
        return cp_scan_forward(operator, shard, options.context)
    if isinstance(operator, Linear | Embedding) and is_tensor_parallel(operator, shard):
        tp_items = tp_forward(operator, layer, shard, options)
        return [*_input_casts(operator, shard), *tp_items]
    items = rotary_key_collectives(operator, layer, shard, is_backward=False)
    items += [*_input_casts(operator, shard), *operator.forward(shard)]
    if isinstance(operator, ObjectiveLoss) and operator.sums_sequences and shard.cp_size > 1:
        sum_bytes = get_dtype_bytes("fp32") * shard.samples * shard.cp_size
        items.append(Message(f"{operator.name} all-reduce", "all-reduce", "context", sum_bytes))
    return [*build_halo_exchange(operator, shard, is_backward=False), *items]


def _embedding_all_to_all(exchange: EmbeddingAllToAll, shard: ShardSpec) -> Message:
    """Return the all-to-all of embedding vectors or of their gradients."""
    size = exchange.exchanged_bytes(shard)
    return Message(f"{exchange.name} all-to-all", "all-to-all", "data", size)


def _input_casts(operator: Operator, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the kernels that quantize a GEMM's operands, if they are separate."""
    return forward_cast_kernels(operator, shard) if isinstance(operator, Linear) else ()


def _operator_dgrad(
    operator: Operator, layer: Layer, shard: ShardSpec, options: PassOptions
) -> list[SequenceItem]:
    """Return the kernels and messages of an operator's input gradient, including FP8 casts."""
    if isinstance(operator, TokenExchange):
        return token_exchange_backward(operator, shard)
    if isinstance(operator, EmbeddingAllToAll):
        return [_embedding_all_to_all(operator, shard)]
    if isinstance(operator, FlashAttention) and shard.cp_size > 1:
        items = cp_attention_backward(operator, shard, options.context)
    elif isinstance(operator, ChunkedScan) and shard.cp_size > 1:
        items = cp_scan_backward(operator, shard, options.context)
    elif isinstance(operator, Linear | Embedding) and is_tensor_parallel(operator, shard):
        items = tp_backward_input(operator, shard, options)
    else:
        halo_exchange = build_halo_exchange(operator, shard, is_backward=True)
        items = [*operator.backward_input(shard), *halo_exchange]
    if isinstance(operator, Linear):
        items = [*backward_cast_kernels(operator, shard), *items]
    if options.uses_dtensor and shard.sp_size > 1:
        items = add_dtensor_collectives(operator, shard, items, options)
    return items + rotary_key_collectives(operator, layer, shard, is_backward=True)


def _operator_wgrad(operator: Operator, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the kernels that compute and accumulate an operator's weight gradients."""
    kernels = operator.backward_weight(shard)
    transposes = transpose_kernels(operator, shard) if isinstance(operator, Linear) else ()
    # The sparse gradient of an `EmbeddingBag` is not accumulated into a dense buffer.
    if not operator.parameters or shard.adopts_grads or isinstance(operator, EmbeddingBag):
        return (*transposes, *kernels)
    if not shard.fuse_grad_accumulation or not isinstance(operator, Linear | ExpertLinear):
        return (*transposes, *kernels, grad_accumulation_kernel(operator, shard))
    # A fused GEMM reads and writes the accumulator instead of writing a new gradient.
    num_params = count_operator_params(operator, shard.tp_size, shard.experts.ep_size)
    extra_bytes = (2.0 * shard.grad_dtype_bytes - shard.dtype_bytes) * num_params
    fused_kernels = (
        replace(kernel, bytes_accessed=kernel.bytes_accessed + extra_bytes)
        if kernel.kind in _GEMM_KINDS
        else kernel
        for kernel in kernels
    )
    return (*transposes, *fused_kernels)


def grad_accumulation_kernel(operator: Operator, shard: ShardSpec) -> KernelWork:
    """Return the kernel that adds a new gradient to the accumulated one.

    It reads both and writes the sum. Weight and bias take one launch each.
    """
    num_params = count_operator_params(operator, shard.tp_size, shard.experts.ep_size)
    has_bias = isinstance(operator, Linear | Convolution) and operator.bias
    num_tensors = 2 if has_bias or isinstance(operator, Elementwise) else 1
    bytes_accessed = (shard.dtype_bytes + 2.0 * shard.grad_dtype_bytes) * num_params
    return memory_kernel(f"{operator.name} accumulate", bytes_accessed, launches=num_tensors)
