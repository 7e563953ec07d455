"""Activation memory that a layer saves per micro-batch on one GPU.

A layer saves what is not recomputed. If the backward pass is split, it keeps the inputs and output
gradients of operators with weights from the input-gradient pass (I) to the weight-gradient pass
(W). For a 16-bit GPT block without tensor parallelism, these take (14 + 18) s b h bytes, with
sequence length s, micro-batch size b and hidden size h.

Limits: output gradients are counted only for GEMMs, except in PyTorch's pipelines.

Source: Korthikanti et al., arXiv:2205.05198, section 4; Qi et al., arXiv:2401.10241, table 1, for
the split backward pass; torch 2.16, `pipelining/_backward.py`, `stage_backward_input`.
"""

from __future__ import annotations

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Linear, Operator, Split
from rehearsal.models.transformer_layers.selective_recompute import select_recomputed
from rehearsal.simulator.lowering.layers.checkpoint_policy import policy_saved_bytes
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.per_layer_sharding import block_input_bytes
from rehearsal.simulator.planning.sections.value_types import PER_OP_RECOMPUTE_MODES
from rehearsal.units import Bytes


def saved_activation_bytes(layer: Layer, shard: ShardSpec, recompute: str) -> Bytes:
    """Return the bytes that a layer saves for its backward pass.

    Under full recomputation a block saves only its local input shard. Skip connections that pass
    through the block are counted once, at their producer.
    """
    if not layer.has_backward:
        return 0.0
    if layer.is_block and recompute == "full":
        if layer.measurements:
            return layer.measurements.input_bytes.evaluate(shard)
        new_fraction = 1 - layer.passthrough_elements / layer.output_elements
        return new_fraction * block_input_bytes(layer, shard) / shard.cp_gather_size
    if layer.is_block and recompute in PER_OP_RECOMPUTE_MODES:
        return policy_saved_bytes(layer, shard, recompute)
    is_selective = layer.is_block and recompute == "selective"
    recomputed_indices = select_recomputed(layer).discarded if is_selective else ()
    return sum(
        operator.saved_bytes(operator_shard)
        for index, (operator, operator_shard) in enumerate(iter_operator_shards(layer, shard))
        if index not in recomputed_indices
    )


def wgrad_saved_bytes(layer: Layer, shard: ShardSpec) -> Bytes:
    """Return the bytes a layer keeps between its input- and weight-gradient passes."""
    return sum(
        _wgrad_operand_bytes(operator, operator_shard)
        for operator, operator_shard in iter_operator_shards(layer, shard)
        if operator.backward_weight(operator_shard)
    )


def retained_graph_bytes(
    layer: Layer, shard: ShardSpec, saved_bytes: Bytes, hidden_bytes: Bytes
) -> Bytes:
    """Return what PyTorch's pipelines keep between a layer's input- and weight-gradient passes.

    They retain the graph below the last operator with weights, and the output gradient of each such
    operator. That of a norm has the size of the hidden states, `hidden_bytes`.
    """
    for operator, operator_shard in iter_operator_shards(layer, shard):
        if isinstance(operator, Elementwise) and operator.kind == "loss":
            saved_bytes -= operator.saved_bytes(operator_shard)
        elif isinstance(operator, Linear | ExpertLinear) and not operator.is_frozen:
            saved_bytes += _wgrad_operand_bytes(operator, operator_shard)
            saved_bytes -= operator.saved_bytes(operator_shard)
        elif operator.parameters:
            saved_bytes += hidden_bytes
    return saved_bytes


def _wgrad_operand_bytes(operator: Operator, shard: ShardSpec) -> Bytes:
    """Return the bytes of an operator's input and output gradient.

    Sequence-parallel tensors were all-gathered for the I pass and stay unsharded.
    """
    if isinstance(operator, ExpertLinear):
        return operator.wgrad_operand_bytes(shard)
    if not isinstance(operator, Linear):
        return operator.saved_bytes(shard)
    num_rows: float = operator.rows_per_sample
    in_features = operator.in_features / (shard.tp_size if operator.split is Split.ROW else 1)
    out_features = operator.out_features / (shard.tp_size if operator.split is Split.COLUMN else 1)
    if operator.split is Split.NONE:
        num_rows = num_rows / shard.sp_size
    return shard.dtype_bytes * shard.samples * num_rows * (in_features + out_features)
