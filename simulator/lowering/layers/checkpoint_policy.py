"""Per-operator activation checkpointing: which outputs are saved or recomputed.

torchtitan's selective policy `op` saves the block input, the output of every other weight GEMM
starting with the first, and the output of fused attention. For row-parallel GEMMs it also saves the
reduce-scatter output. Everything else is recomputed, up to the last operator whose input the
backward pass needs. GEMMs that are fused here but separate in torch (Q, K, V; gate and up) count
individually.

Take a Llama block with hidden size h, FFN size f and KV width g, without tensor parallelism. Per
token it saves h (input), h (queries), g (values), h (attention), f (gate) and h (down) elements,
plus one softmax statistic per head. No backward kernel reads the last h, so a compiler that sees
the whole block drops it.

`elementwise` is the default of torchtitan 0.4. It saves the outputs of all GEMMs, of attention and
of all collectives, so that only norms, RoPE, activations and the experts' first GEMM run again.

MaxText selects tensors by name. `all-but-qkv` saves queries, keys and values as attention reads
them. `feed-forward` also saves the attention output and its projection, so gate and up are the only
recomputed GEMMs. Materialized attention scores are never saved.

Limits: only `elementwise` saves a grouped expert GEMM. Nothing after a layer's last weight is
recomputed. That is right for residual additions and dropout, but misses activations and pooling
after a convolution, as in AlexNet.

Source: torchtitan, `parallelisms/parallelize_llama.py`, December 2024 (`_save_list`,
`_get_custom_policy`); torch's checkpoint for the early stop, from memory; MaxText,
`layers/models.py` @232060f, `save_qkv_proj` and `save_dot_with_context_except_mlp`; torchtitan
0.4.0, `distributed/activation_remat.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.transformer_layers.selective_recompute import select_recomputed
from rehearsal.simulator.lowering.layers.expert_parallel import iter_operator_shards
from rehearsal.simulator.lowering.layers.recompute_early_stop import operators_until_early_stop
from rehearsal.units import Bytes

_NAMED_POLICIES = frozenset({"all-but-qkv", "feed-forward"})


class _SaveDecision(NamedTuple):
    """An unfused operator and whether selective activation checkpointing saves its output."""

    operator: Operator
    shard: ShardSpec
    is_saved: bool


def policy_saved_bytes(layer: Layer, shard: ShardSpec, recompute: str) -> Bytes:
    """Return the activation bytes that a block saves under per-operator checkpointing."""
    elements = layer.output_elements / shard.sp_size
    saved_bytes = shard.dtype_bytes * shard.samples * elements
    decisions = list(_iter_save_decisions(layer, shard, recompute))
    if recompute == "elementwise":
        saved_bytes += sum(_saved_exchange_bytes(op, op_shard) for op, op_shard, _ in decisions)
    if recompute != "operators":
        decisions = decisions[: _last_weighted_index(decisions)]
    for operator, operator_shard, is_saved in decisions:
        if isinstance(operator, Linear):
            # Under `elementwise`, only the reduce-scatter reads a partial sum, and is not rerun.
            is_partial = operator.split is Split.ROW and operator_shard.sp_size > 1
            is_kept = is_saved and not (is_partial and recompute == "elementwise")
            saved_bytes += _saved_gemm_bytes(operator, operator_shard, is_saved=is_kept)
        elif is_saved and isinstance(operator, FlashAttention):
            value_head_dim = operator.v_head_dim or operator.head_dim
            output_elements = (
                operator.heads * operator.seq_len * value_head_dim / operator_shard.tp_size
            )
            saved_bytes += operator_shard.dtype_bytes * operator_shard.samples * output_elements
            saved_bytes += operator.saved_bytes(operator_shard)
    return saved_bytes


def iter_recomputed_operators(
    layer: Layer, shard: ShardSpec, recompute: str = "operators"
) -> Iterator[tuple[Operator, ShardSpec]]:
    """Yield the operators that per-operator checkpointing recomputes, in forward order."""
    decisions = list(_iter_save_decisions(layer, shard, recompute))
    for decision in decisions[: _last_weighted_index(decisions)]:
        if not decision.is_saved:
            yield decision.operator, decision.shard


def select_recomputed_operators(
    layer: Layer, shard: ShardSpec, *, early_stop: bool
) -> list[tuple[Operator, ShardSpec]]:
    """Return the operators that selective recomputation reruns, in forward order.

    With `early_stop`, a checkpoint ends once its saved tensors are restored.
    """
    indices = select_recomputed(layer).recomputed
    selected = [
        operator_and_shard
        for index, operator_and_shard in enumerate(iter_operator_shards(layer, shard))
        if index in indices
    ]
    if early_stop and layer.recompute_modules == ("core_attn",):
        return selected[: len(operators_until_early_stop([operator for operator, _ in selected]))]
    return selected


def _last_weighted_index(decisions: list[_SaveDecision]) -> int:
    """Return the index of the last operator with weights, whose input is needed."""
    indices = (index for index, decision in enumerate(decisions) if decision.operator.parameters)
    return max(indices, default=0)


def _iter_save_decisions(layer: Layer, shard: ShardSpec, recompute: str) -> Iterator[_SaveDecision]:
    if recompute in _NAMED_POLICIES:
        saved_indices = _named_policy_indices(
            layer.operators, saves_attention_output=recompute == "feed-forward"
        )
        for index, (operator, operator_shard) in enumerate(iter_operator_shards(layer, shard)):
            has_scores = operator.is_core_attention and not isinstance(operator, FlashAttention)
            yield _SaveDecision(operator, operator_shard, index in saved_indices and not has_scores)
        return
    if recompute == "elementwise":
        for operator, operator_shard in iter_operator_shards(layer, shard):
            is_saved = isinstance(operator, Linear | FlashAttention | TokenExchange) or (
                isinstance(operator, ExpertLinear) and operator.split is Split.ROW
            )
            yield _SaveDecision(operator, operator_shard, is_saved)
        return
    num_gemms = 0
    for operator, operator_shard in iter_operator_shards(layer, shard):
        if not isinstance(operator, Linear):
            yield _SaveDecision(operator, operator_shard, isinstance(operator, FlashAttention))
            continue
        for out_features in operator.split_sizes or (operator.out_features,):
            num_gemms += 1
            unfused_linear = replace(operator, out_features=out_features, split_sizes=())
            yield _SaveDecision(unfused_linear, operator_shard, num_gemms % 2 == 1)


def _named_policy_indices(operators: Sequence[Operator], *, saves_attention_output: bool) -> range:
    """Return the indices of the operators whose outputs a MaxText remat policy saves."""
    gemm_indices = [i for i, operator in enumerate(operators) if isinstance(operator, Linear)]
    attention_indices = [i for i, operator in enumerate(operators) if operator.is_core_attention]
    if not attention_indices:
        return range(0)
    if not saves_attention_output:
        return range(gemm_indices[0], attention_indices[0])
    projection_ends = (index + 1 for index in gemm_indices if index > attention_indices[-1])
    return range(gemm_indices[0], next(projection_ends, attention_indices[-1]))


def _saved_exchange_bytes(operator: Operator, shard: ShardSpec) -> Bytes:
    """Return the bytes of an all-gathered GEMM input, or of the experts' input or output."""
    if isinstance(operator, ExpertLinear) and operator.split is Split.ROW:
        width = operator.out_features
    elif isinstance(operator, ExpertLinear):  # without an all-to-all, its input is rebuilt
        width = operator.in_features if shard.experts.ep_size > 1 else 0
    elif isinstance(operator, Linear) and operator.split is Split.COLUMN and shard.sp_size > 1:
        width = operator.in_features
    else:
        return 0.0
    return shard.dtype_bytes * shard.samples * operator.rows_per_sample * width


def _saved_gemm_bytes(operator: Linear, shard: ShardSpec, *, is_saved: bool) -> Bytes:
    """Return the saved bytes of a GEMM's output."""
    num_columns = operator.out_features / (shard.tp_size if operator.split is Split.COLUMN else 1)
    num_rows = operator.rows_per_sample / (shard.sp_size if operator.split is Split.NONE else 1)
    output_bytes = shard.dtype_bytes * shard.samples * num_rows * num_columns
    saved_bytes = output_bytes if is_saved else 0.0
    # The reduce-scatter output is saved whatever the policy decides for the GEMM.
    if operator.split is Split.ROW and shard.sp_size > 1:
        return saved_bytes + output_bytes / shard.sp_size
    return saved_bytes
