"""The saved activations of a layer and the transient memory of its backward pass.

An operator's backward pass holds its output gradient and its input gradient. With weights, it also
holds a new weight gradient until that is accumulated. A layer needs the maximum over its operators.
Context-parallel attention adds remote keys and values, token dispatch adds its send and receive
buffers, and the loss adds temporaries.

Limits: a layer's saved tensors, including logits, stay until its backward pass ends. The dense
gradient of an embedding table is not counted, because everything else is freed by then. Forward
passes need less than backward passes, so they count only where FSDP's buffers make up for that. An
element-wise operator's gradient is as large as its saved tensors.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache, partial
from itertools import starmap
from typing import NamedTuple

from rehearsal.models.attention_layers.attention_softmax import MaskedSoftmax
from rehearsal.models.attention_layers.compressed_attention import IndexerScores
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange, gathered_tp_size
from rehearsal.models.experts.moe_routing import pooled_imbalance
from rehearsal.models.fine_tuning.quantization import Dequantize
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Embedding, EmbeddingBag, Linear, Operator, Split
from rehearsal.models.transformer_layers.vision_encoder import PIXEL_VALUES
from rehearsal.simulator.lowering.layers.context_parallel import ulysses_bytes
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.kept_activations import kept_activation_bytes
from rehearsal.simulator.lowering.layers.offload import weight_shard_bytes
from rehearsal.simulator.lowering.layers.per_layer_sharding import (
    apply_layer_overrides,
    block_input_bytes,
)
from rehearsal.simulator.lowering.layers.saved_activations import (
    retained_graph_bytes,
    saved_activation_bytes,
    wgrad_saved_bytes,
)
from rehearsal.simulator.lowering.stage_partition import count_operator_params
from rehearsal.simulator.memory.fp32_weights import upcast_activation_bytes
from rehearsal.simulator.memory.loss_memory import LossSetup, get_loss_setup, logits_memory
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.registry import SCHEDULES
from rehearsal.units import Bytes, Count

_LIVE_HIDDEN_STATES = 4
"""The embeddings, the block's input, the residual stream and the normalized input."""


class LayerMemory(NamedTuple):
    """The bytes that a layer needs for one micro-batch.

    Fields:
        saved: Kept from the forward to the backward pass.
        recomputed: Activations that recomputation or an unbalanced router adds while it runs.
        saved_for_wgrad: Kept from the input-gradient to the weight-gradient pass.
        activation_grads: Peak of the activation gradients.
        weight_grad: The largest weight gradient before it is accumulated.
        backward_peak: The largest sum of one operator's activation and weight gradients.
        forward_peak: Peak of the forward pass, including `saved`; 0 if unknown.
        allocating_peak: Replaces `backward_peak` if `.grad` is None before the pass.
    """

    saved: Bytes = 0.0
    recomputed: Bytes = 0.0
    saved_for_wgrad: Bytes = 0.0
    activation_grads: Bytes = 0.0
    weight_grad: Bytes = 0.0
    backward_peak: Bytes = 0.0
    forward_peak: Bytes = 0.0
    allocating_peak: Bytes | None = None


def get_layer_memory(plan: ResolvedPlan, layer: Layer, recompute: str | None = None) -> LayerMemory:
    """Return the GPU memory that a layer needs under a plan; `recompute` overrides the plan.

    With offloading, the backward pass holds the layer's own activations and the next layer's
    prefetched ones. The same holds for weights if no all-gather buffer holds them.
    """
    training = plan.training
    settings = plan.layer_settings(layer)
    shard = apply_layer_overrides(plan, layer, plan.shard_spec)
    estimate = partial(
        estimate_layer_memory,
        recompute=recompute or settings.recompute,
        loss_copies=training.loss_copies,
        cp_method=settings.context_method,
        shards_saved_input=plan.parallelism.distribute_saved_activations,
        loss=get_loss_setup(plan),
    )
    memory = estimate(layer, shard)
    saved_fp32, recomputed_fp32 = upcast_activation_bytes(
        plan, layer, shard, recompute or settings.recompute
    )
    if saved_fp32 or recomputed_fp32:
        memory = memory._replace(
            saved=memory.saved + saved_fp32, recomputed=memory.recomputed + recomputed_fp32
        )

    if _has_placeholder_grads(plan, layer):  # its GEMMs accumulate into the gradient buffer
        memory = memory._replace(weight_grad=0.0, backward_peak=memory.activation_grads)
    if training.offload_activations and layer.is_block:
        kept_bytes = 0.0 if recompute == "full" else kept_activation_bytes(plan, layer, shard)
        fetched_bytes = 2 * (memory.saved - kept_bytes)
        memory = memory._replace(saved=kept_bytes, recomputed=memory.recomputed + fetched_bytes)
    elif shard.experts.load_imbalance > 1:
        # A different GPU is the busiest in each MoE layer, so saved tensors add up at a milder,
        # pooled imbalance. The excess of the full imbalance counts only while this layer runs.
        pooled = estimate(layer, _with_pooled_imbalance(plan, shard))
        memory = memory._replace(
            saved=pooled.saved,
            saved_for_wgrad=pooled.saved_for_wgrad,
            recomputed=memory.recomputed + memory.saved - pooled.saved,
        )

    # Some frameworks keep the autograd graph from the input-gradient to the weight-gradient pass.
    splits_backward = SCHEDULES[plan.parallelism.schedule].splits_backward
    if splits_backward and plan.traits.retains_graph_for_wgrad and layer.has_backward:
        block = layer if layer.is_block else plan.built_model.first_block
        hidden_bytes = block_input_bytes(block, shard)
        retained_bytes = retained_graph_bytes(layer, shard, memory.saved, hidden_bytes)
        memory = memory._replace(saved_for_wgrad=max(memory.saved_for_wgrad, retained_bytes))

    # A single replica has no all-gather buffers, so the fetched weights count as working memory.
    if training.offload_parameters and plan.parallelism.num_replicas == 1:
        weight_bytes = 2 * weight_shard_bytes(plan, layer)
        memory = memory._replace(
            activation_grads=memory.activation_grads + weight_bytes,
            backward_peak=memory.backward_peak + weight_bytes,
        )
    return memory


def _has_placeholder_grads(plan: ResolvedPlan, layer: Layer) -> bool:
    is_engine = plan.model.kernels == "engine" and layer.is_block and not layer.measurements
    return is_engine and plan.training.fused_accumulation


def placeholder_grad_bytes(plan: ResolvedPlan, layers: Iterable[Layer]) -> Bytes:
    """Return the bytes of Transformer Engine's stand-ins for weight gradients.

    With fused accumulation, its GEMMs add to the gradient buffer. Autograd gets an uninitialized
    tensor instead, of which one for each shape of weight is kept for the whole run.

    Source: Transformer Engine @d0067d0d, `pytorch/module/base.py`, `get_dummy_wgrad`.
    """
    shapes = {
        (
            op.out_features / (shard.tp_size if op.split is Split.COLUMN else 1),
            op.in_features / (shard.tp_size if op.split is Split.ROW else 1),
        )
        for layer in layers
        if _has_placeholder_grads(plan, layer)
        for op, shard in iter_operator_shards(layer, plan.shard_spec)
        if isinstance(op, Linear | ExpertLinear) and not op.is_frozen
    }
    return plan.dtype_bytes * sum(rows * columns for rows, columns in shapes)


def _with_pooled_imbalance(plan: ResolvedPlan, shard: ShardSpec) -> ShardSpec:
    """Return the load on the GPU that saves the most over all MoE layers of a pipeline rank."""
    num_layers = sum(
        count
        for layer, count in plan.built_model.layer_counts.items()
        if any(isinstance(operator, TokenExchange) for operator in layer.operators)
    )
    experts = shard.experts
    imbalance = pooled_imbalance(experts.load_imbalance, num_layers / plan.parallelism.pipeline)
    return replace(shard, experts=replace(experts, load_imbalance=imbalance))


@lru_cache(maxsize=1024)
def estimate_layer_memory(  # noqa: PLR0913 - independent settings of a layer
    layer: Layer,
    shard: ShardSpec,
    recompute: str,
    *,
    loss_copies: Count,
    cp_method: str,
    shards_saved_input: bool = False,
    loss: LossSetup = LossSetup(),  # noqa: B008 - immutable
) -> LayerMemory:
    """Return the memory that a layer needs on one GPU, without offloading.

    `loss_copies` is the number of fp32 copies of the logits that are live at once. With
    `shards_saved_input`, TP ranks shard a checkpointed block's input.
    """
    if not layer.has_backward:
        hidden_bytes = block_input_bytes(layer, shard)
        return LayerMemory(forward_peak=no_grad_peak_bytes(layer, shard, cp_method, hidden_bytes))
    saved_bytes = saved_activation_bytes(layer, shard, recompute)
    if shards_saved_input and layer.is_block and recompute == "full":
        saved_bytes /= shard.tp_size
    ulysses_saved = _saved_by_ulysses(layer, shard) if cp_method == "ulysses" else 0.0
    if recompute in {"none", "selective"}:
        saved_bytes += ulysses_saved
    if layer.measurements:
        return _captured_layer_memory(layer, shard, saved_bytes)
    if layer.is_block and recompute != "none":  # the gradients are the same in all modes
        plain = estimate_layer_memory(
            layer,
            shard,
            recompute="none",
            loss_copies=loss_copies,
            cp_method=cp_method,
            shards_saved_input=shards_saved_input,
            loss=loss,
        )
        return plain._replace(saved=saved_bytes, recomputed=max(plain.saved - saved_bytes, 0.0))
    activation_grads = weight_grad = backward_peak = 0.0
    for operator, operator_shard in iter_operator_shards(layer, shard):
        transient_bytes = activation_grad_bytes(operator, operator_shard, cp_method)
        wgrad_bytes = weight_grad_bytes(operator, operator_shard)
        activation_grads = max(activation_grads, transient_bytes)
        weight_grad = max(weight_grad, wgrad_bytes)
        backward_peak = max(backward_peak, transient_bytes + wgrad_bytes)
    logits = logits_memory(layer, shard, loss_copies, loss)
    loss_bytes = logits.temporaries + logits.gather_buffers - logits.chunking_savings
    loss_bytes -= logits.overwritten
    return LayerMemory(
        saved_bytes + logits.extra_saved,
        max(saved_activation_bytes(layer, shard, "none") + ulysses_saved - saved_bytes, 0.0),
        wgrad_saved_bytes(layer, shard),
        activation_grads + loss_bytes,
        weight_grad,
        backward_peak + loss_bytes,
    )


def no_grad_peak_bytes(
    layer: Layer, shard: ShardSpec, cp_method: str, hidden_bytes: Bytes
) -> Bytes:
    """Return the tensors that are live while a layer's largest operator runs without autograd."""
    if not layer.has_forward:
        return 0.0
    # An operator's inputs and outputs are as large as their gradients.
    return _LIVE_HIDDEN_STATES * hidden_bytes + max(
        activation_grad_bytes(operator, operator_shard, cp_method)
        for operator, operator_shard in iter_operator_shards(layer, shard)
    )


def block_forward_peak_bytes(layer: Layer, shard: ShardSpec, saved_bytes: Bytes) -> Bytes:
    """Return the peak of a block's forward pass with autograd, which saves `saved_bytes` in all.

    The residual stream is live throughout. Under checkpointing, an operator's tensors are freed
    once the next one has read them.
    """
    hidden_bytes = block_input_bytes(layer, shard)
    saved_so_far = frozen_gemm_bytes = peak_bytes = 0.0
    for operator, operator_shard in iter_operator_shards(layer, shard):
        own_bytes = operator.saved_bytes(operator_shard)
        working_bytes = own_bytes + hidden_bytes  # the sublayer's normalized input
        if isinstance(operator, Linear):
            working_bytes = _linear_grad_bytes(operator, operator_shard)  # its input and output
            if operator.is_frozen:
                frozen_gemm_bytes = working_bytes
        elif isinstance(operator, Elementwise) and operator.forward_temporary_bytes:
            working_bytes = frozen_gemm_bytes + operator.forward_transient_bytes(operator_shard)
        peak_bytes = max(peak_bytes, min(saved_so_far, saved_bytes) + working_bytes)
        saved_so_far += own_bytes
    return hidden_bytes + peak_bytes


def _captured_layer_memory(layer: Layer, shard: ShardSpec, saved: Bytes) -> LayerMemory:
    """Return the memory that was measured when the layer was captured."""
    assert layer.measurements
    peak = layer.measurements.peak_bytes
    weight_grad = max(starmap(weight_grad_bytes, iter_operator_shards(layer, shard)), default=0.0)
    return LayerMemory(
        saved=saved,
        recomputed=max(saved_activation_bytes(layer, shard, "none") - saved, 0.0),
        saved_for_wgrad=wgrad_saved_bytes(layer, shard),
        activation_grads=peak("backward", shard),
        weight_grad=weight_grad,
        backward_peak=peak("accumulating", shard),
        forward_peak=peak("forward", shard),
        allocating_peak=peak("allocating", shard),
    )


def _saved_by_ulysses(layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the extra bytes that Ulysses attention saves: its output and repeated KV heads."""
    saved_bytes = 0.0
    for operator in layer.operators:
        if isinstance(operator, FlashAttention) and shard.cp_size > 1:
            _, key_bytes, value_bytes, output_bytes = ulysses_bytes(operator, shard).values()
            saved_bytes += output_bytes + key_bytes + value_bytes - operator.key_value_bytes(shard)
    return saved_bytes


def activation_grad_bytes(operator: Operator, shard: ShardSpec, cp_method: str) -> Bytes:
    """Return the bytes of an operator's output and input gradients."""
    if isinstance(operator, Linear):
        return _linear_grad_bytes(operator, shard)
    if isinstance(operator, Dequantize):
        linear_bytes = activation_grad_bytes(operator.linear, shard, cp_method)
        return operator.buffer_bytes(shard) - operator.saved_bytes(shard) + linear_bytes
    if isinstance(operator, ExpertLinear):
        return operator.wgrad_operand_bytes(shard)
    if isinstance(operator, FlashAttention):
        return _attention_grad_bytes(operator, shard, cp_method)
    if isinstance(operator, MaskedSoftmax):
        return operator.saved_bytes(shard) + operator.transient_bytes(shard)
    if isinstance(operator, TokenExchange):
        return _exchange_grad_bytes(operator, shard)
    if isinstance(operator, Elementwise):
        transient_bytes = operator.saved_bytes(shard) + operator.transient_bytes(shard)
        # `logits_memory` counts the temporaries of the loss, and images have no gradient.
        return 0.0 if operator.kind == "loss" or operator.name == PIXEL_VALUES else transient_bytes
    if isinstance(operator, IndexerScores):  # its forward pass peaks on the same saved tensors
        return operator.saved_bytes(shard) + operator.score_bytes(shard)
    gemms = (kernel for kernel in operator.forward(shard) if kernel.kind == "matrix")
    output_sizes = (kernel.rows * kernel.columns * kernel.batch for kernel in gemms)
    return operator.saved_bytes(shard) + shard.dtype_bytes * sum(output_sizes)


def _exchange_grad_bytes(operator: TokenExchange, shard: ShardSpec) -> Bytes:
    """Return the gradient bytes that a GPU receives, and their copy in the order of its experts."""
    saved_bytes = operator.saved_bytes(shard)
    if shard.experts.gathers_tokens and operator.direction == "combine" and saved_bytes:
        return 1.5 * saved_bytes  # the gradient in fp32, and its 16-bit cast
    row_bytes = shard.experts.load_imbalance * operator.exchanged_bytes(shard)
    return gathered_tp_size(shard) * (operator.received_bytes(shard) + row_bytes)


def _linear_grad_bytes(operator: Linear, shard: ShardSpec) -> Bytes:
    """Return a GEMM's gradient bytes, plus its input if SP all-gathers it again."""
    in_features = operator.in_features / (shard.tp_size if operator.split is Split.ROW else 1)
    out_features = operator.out_features / (shard.tp_size if operator.split is Split.COLUMN else 1)
    num_rows = operator.rows_per_sample / (shard.sp_size if operator.split is Split.NONE else 1)
    elements = num_rows * (in_features + out_features)
    if operator.split is Split.COLUMN and shard.sp_size > 1:
        elements += num_rows * in_features
    return shard.dtype_bytes * shard.samples * elements


def _attention_grad_bytes(operator: FlashAttention, shard: ShardSpec, cp_method: str) -> Bytes:
    """Return the gradient bytes of Q, K, V and the output, plus remote KV blocks.

    A ring holds the current and the incoming KV block, and an all-gather holds all of them. Each
    block also has a gradient.
    """
    v_head_dim = operator.v_head_dim or operator.head_dim
    heads = operator.heads / shard.tp_size
    width = 2 * (operator.head_dim + v_head_dim)
    local_bytes = shard.dtype_bytes * shard.samples * heads * operator.seq_len * width
    if shard.cp_size <= 1:
        return local_bytes
    if cp_method == "ulysses":  # an all-to-all has an input and an output buffer
        return local_bytes + ulysses_bytes(operator, shard)["queries"]
    num_kv_blocks = shard.cp_size if cp_method == "all-gather" else 2
    return local_bytes + 2 * num_kv_blocks * operator.key_value_bytes(shard)


def weight_grad_bytes(operator: Operator, shard: ShardSpec) -> Bytes:
    """Return the bytes of an operator's weight gradient in the compute dtype."""
    if isinstance(operator, Embedding | EmbeddingBag):
        return 0.0
    if isinstance(operator, Linear) and operator.is_frozen:
        return 0.0
    if isinstance(operator, Linear) and not operator.owns_weight:
        return shard.dtype_bytes * operator.in_features * operator.out_features / shard.tp_size
    return shard.dtype_bytes * count_operator_params(operator, shard.tp_size, shard.experts.ep_size)
