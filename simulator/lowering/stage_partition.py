"""Partition a model into pipeline stages and count the parameters per GPU.

Blocks are split evenly unless the plan gives a partition. The embedding joins the first stage. The
head and any MTP layers outside the partition join the last.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.fine_tuning.quantization import Dequantize
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import (
    Embedding,
    EmbeddingBag,
    Linear,
    LocallyConnected,
    Operator,
    Split,
)
from rehearsal.models.records import record
from rehearsal.models.transformer_layers.multi_token_prediction import num_mtp_layers
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Count


@record(eq=False)
class PipelineStage:
    """The consecutive layers of one virtual pipeline stage, in forward order."""

    index: int
    layers: tuple[Layer, ...]

    def layer_runs(self) -> list[tuple[Layer, int]]:
        """Return `(layer, count)` for each run of identical layers, in order."""
        return [(layer, len(list(group))) for layer, group in groupby(self.layers)]


class ParamCounts(NamedTuple):
    """The parameters on one TP rank, and their expert-parallel subset."""

    num_params: Count = 0.0
    num_expert_params: Count = 0.0

    def plus(self, other: ParamCounts) -> ParamCounts:
        """Add another `ParamCounts` to this one, field by field."""
        return ParamCounts(
            self.num_params + other.num_params, self.num_expert_params + other.num_expert_params
        )

    def times(self, count: Count) -> ParamCounts:
        """Return the parameter counts of `count` identical layers."""
        return ParamCounts(count * self.num_params, count * self.num_expert_params)


def sum_by_zero_stage(entries: Iterable[tuple[int, ParamCounts]]) -> dict[int, ParamCounts]:
    """Sum `(zero_stage, parameter counts)` pairs by ZeRO stage."""
    totals: dict[int, ParamCounts] = {}
    for zero_stage, counts in entries:
        totals[zero_stage] = totals.get(zero_stage, ParamCounts()).plus(counts)
    return totals


def partition_model(
    model: Model, num_stages: int, blocks_per_stage: tuple[int, ...] | None = None
) -> tuple[PipelineStage, ...]:
    """Split the model between its blocks into `num_stages` virtual stages.

    Without `blocks_per_stage`, `num_stages` must divide the number of blocks.
    """
    embeddings = tuple(layer for layer in model.layers if layer.role == "embedding")
    blocks = tuple(layer for layer in model.layers if layer.role == "block")
    heads = tuple(layer for layer in model.layers if layer.role == "head")
    if blocks_per_stage is None and model.is_captured:  # may split unevenly
        blocks_per_stage = model.even_partition(num_stages)
    if blocks_per_stage is None:
        blocks_per_stage = ((len(blocks) - num_mtp_layers(model)) // num_stages,) * num_stages
    stages = []
    start = 0
    for index, num_blocks in enumerate(blocks_per_stage):
        layers = blocks[start : start + num_blocks]
        start += num_blocks
        if index == 0:
            layers = (*embeddings, *layers)
        if index == num_stages - 1:
            layers = (*layers, *blocks[start:], *heads)
        stages.append(PipelineStage(index, layers))
    return tuple(stages)


def count_operator_params(operator: Operator, tp_size: float, ep_size: float = 1) -> float:
    """Return an operator's parameters on one tensor-parallel rank.

    Embedding tables with sparse gradients are counted separately. As in Megatron-LM, a row-parallel
    linear layer replicates its bias. Under spatial parallelism, the rank with the largest patch is
    counted.
    """
    if isinstance(operator, ExpertLinear):
        return operator.parameters / (ep_size * (1 if operator.split is Split.NONE else tp_size))
    if isinstance(operator, EmbeddingBag):
        return 0.0
    if operator.split is Split.NONE or not operator.parameters:  # or it is frozen
        return operator.parameters
    if isinstance(operator, LocallyConnected):
        return operator.local_parameters(tp_size)
    if isinstance(operator, Linear) and operator.split is Split.ROW and operator.bias:
        return (operator.parameters - operator.out_features) / tp_size + operator.out_features
    return operator.parameters / tp_size


def count_layer_params(
    layer: Layer, tp_size: float, ep_size: float = 1, *, is_tied_copy: bool
) -> float:
    """Return a layer's parameters on one tensor-parallel rank.

    With `is_tied_copy`, a layer tied to another stage counts its own copy of the shared embedding
    table.
    """
    operators = layer.operators
    num_params = sum(count_operator_params(operator, tp_size, ep_size) for operator in operators)
    if is_tied_copy and layer.tied_to is not None:
        num_params += count_tied_params(layer, tp_size)
    return num_params


def count_expert_params(layer: Layer, tp_size: float, ep_size: float) -> float:
    """Return a layer's expert-parallel parameters on one rank.

    Their gradients are reduced in a separate group. The count is 0 without expert parallelism.
    """
    if ep_size <= 1:
        return 0.0
    return layer.expert_parameters / (tp_size * ep_size)


def count_local_params(plan: ResolvedPlan, layer: Layer) -> ParamCounts:
    """Return a layer's parameters on one TP and EP rank of a plan, before ZeRO sharding."""
    parallel_sizes = plan.parallelism.tensor, plan.layer_settings(layer).ep_size
    return ParamCounts(
        count_layer_params(layer, *parallel_sizes, is_tied_copy=plan.has_tied_embedding_copy),
        count_expert_params(layer, *parallel_sizes),
    )


def frozen_weight_bytes(
    plan: ResolvedPlan, layer: Layer, dtype_bytes: float, *, include_tied: bool
) -> tuple[float, float]:
    """Return the total and the expert-parallel bytes of a layer's frozen parameters.

    Both are per TP rank, before ZeRO sharding, and without `separate_scale_bytes`. `dtype_bytes` is
    the size of an unquantized weight.
    """
    if not layer.frozen_operators:
        return 0.0, 0.0
    tp_size = plan.parallelism.tensor
    ep_size = plan.layer_settings(layer).ep_size
    operator_bytes = [
        (op, dtype_bytes * count_operator_params(op, tp_size, ep_size))
        for op in layer.frozen_operators
    ]
    # Correct quantized weights, which were counted at `dtype_bytes` above.
    for op in layer.operators:
        if isinstance(op, Dequantize):
            weight_bytes = op.value_bytes if plan.uses_bitsandbytes else op.stored_bytes
            num_weights = op.local_weights(tp_size, ep_size)
            operator_bytes.append((op.linear, (weight_bytes - dtype_bytes) * num_weights))
    total_bytes = sum(size for _, size in operator_bytes)
    if include_tied:
        total_bytes += dtype_bytes * count_tied_params(layer, tp_size)
    if ep_size == 1:
        return total_bytes, 0.0
    return total_bytes, sum(size for op, size in operator_bytes if isinstance(op, ExpertLinear))


def ungathered_frozen_bytes(plan: ResolvedPlan, layer: Layer) -> float:
    """Return the bytes of a layer's frozen parameters that ZeRO-3 never gathers.

    DeepSpeed gathers a module's weights when it runs. The frozen originals of PEFT's
    `modules_to_save` do not run, whereas FSDP gathers them with their unit.
    """
    if plan.parallelism.gather != "weight" or not plan.model.modules_to_save:
        return 0.0
    trained_names = {op.name for op in layer.operators if op.parameters}
    originals = (op for op in layer.frozen_operators if op.name in trained_names)
    num_params = sum(count_operator_params(op, plan.parallelism.tensor) for op in originals)
    return plan.dtype_bytes * num_params


def separate_scale_bytes(plan: ResolvedPlan, layer: Layer) -> float:
    """Return the bytes of a layer's quantization scales that are no parameters.

    bitsandbytes keeps them in a weight's `quant_state` or `SCB`, so FSDP and ZeRO-3 neither shard,
    gather nor offload them. Other formats shard them with the weight, as torchao's NF4 does.

    Source: bitsandbytes 0.50, `nn/modules.py`; torchao, `dtypes/nf4tensor.py`.
    """
    if not plan.uses_bitsandbytes:
        return 0.0
    tp_size = plan.parallelism.tensor
    ep_size = plan.layer_settings(layer).ep_size
    quantized = (op for op in layer.operators if isinstance(op, Dequantize))
    return sum(op.scale_bytes * op.local_weights(tp_size, ep_size) for op in quantized)


def whole_int8_bytes(plan: ResolvedPlan, layer: Layer) -> float:
    """Return the bytes of a layer's int8 weights that stay whole next to their ZeRO-3 shards.

    `Linear8bitLt` computes with `state.CB`, a second reference to the weight. ZeRO-3 replaces only
    the parameter's data, so it never frees the whole tensor.

    Source: bitsandbytes 0.50, `nn/modules.py`; DeepSpeed 0.20.3 on the mock GPU.
    """
    is_zero_3 = plan.traits.has_zero_3_hooks and plan.layer_settings(layer).zero_stage == 3
    if not is_zero_3 or not plan.uses_bitsandbytes:
        return 0.0
    tp_size = plan.parallelism.tensor
    ep_size = plan.layer_settings(layer).ep_size
    return sum(
        op.value_bytes * op.local_weights(tp_size, ep_size)
        for op in layer.operators
        if isinstance(op, Dequantize) and op.format == "int8"
    )


def frozen_shard_bytes(plan: ResolvedPlan, layer: Layer, dtype_bytes: float) -> float:
    """Return the bytes of a layer's frozen weights and their scales on one GPU, after ZeRO-3."""
    sharding = plan.sharding
    total_bytes, expert_bytes = frozen_weight_bytes(
        plan, layer, dtype_bytes, include_tied=plan.has_tied_embedding_copy
    )
    scale_bytes = separate_scale_bytes(plan, layer)
    if sharding is None or plan.layer_settings(layer).zero_stage < 3:
        return total_bytes + scale_bytes
    dense_bytes = total_bytes - expert_bytes
    shard_bytes = dense_bytes / sharding.num_shards + expert_bytes / sharding.num_expert_shards
    return shard_bytes * sharding.weight_copies + scale_bytes + whole_int8_bytes(plan, layer)


def count_tied_params(layer: Layer, tp_size: float) -> float:
    """Return the parameters of the tied embedding table on one TP rank."""
    return sum(
        operator.in_features * operator.out_features / tp_size
        for operator in layer.operators
        if isinstance(operator, Linear) and not operator.owns_weight
    )


def count_tp_replicated_params(layer: Layer) -> float:
    """Return the parameters that are replicated across tensor-parallel ranks.

    Under sequence parallelism their gradients are partial sums on each rank.
    """
    num_params = 0.0
    for operator in layer.operators:
        if isinstance(operator, Embedding | EmbeddingBag):
            continue  # every rank looks up all tokens and has the full gradient
        if operator.split is Split.NONE:
            num_params += operator.parameters
        elif isinstance(operator, Linear) and operator.split is Split.ROW:
            num_params += operator.out_features if operator.bias else 0
    return num_params
