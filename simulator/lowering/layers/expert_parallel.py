"""Token dispatch and combine for mixture-of-experts layers.

A row is one token's copy for one expert. Dispatch permutes tokens into rows and sends them with an
all-to-all. Combine returns them with another and sums them into tokens. In the backward pass the
two swap roles.

Tensor parallelism (TP) within experts adds collectives, unless `expert_tensor = 1` makes the TP
ranks join the expert-parallel group:

* With sequence parallelism, each TP rank dispatches its own tokens, as in Megatron-Core. Rows
  are all-gathered after dispatch and reduce-scattered before combine.
* Without it, every TP rank dispatches all tokens, and their partial sums are all-reduced after
  combine. The backward pass also all-reduces the gradients of the routing weights.
* torchtitan 0.2 all-gathers the sequence-parallel tokens before the router, and reduce-scatters
  them after combine. Every TP rank dispatches all tokens to sharded experts, and the backward pass
  all-reduces the gradients of the rows. For unsharded experts, each dispatches its own part.

Other dispatchers send tokens, which only the receiver permutes. Megatron's `allgather` gathers all
tokens of the group and reduce-scatters the results. DeepEP and HybridEP send a token once to each
GPU that it reaches. With g > 1 of the e expert ranks per node, an all-to-all over e / g ranks
carries one copy per destination node, which is forwarded there while others arrive. A second one
over the node's g ranks carries the tokens that stay in the node. FP8 shrinks only the messages to
the experts.

All ranks wait for the busiest GPU, whose load sizes the expert GEMMs and the messages. Between
nodes, DeepEP sees only the imbalance of whole nodes.

Limits: forwarding within a node is hidden entirely, and its bytes are not counted. The exchange of
token counts costs only host time. The experts' gradient-norm all-reduce is free.

Source: Megatron-Core 0.21, `transformer/moe/token_dispatcher.py`; deepseek-ai/DeepEP @94a9f8f.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import repeat

from rehearsal.models.experts.moe import (
    TokenExchange,
    dispatch_size_ratio,
    gathered_tp_size,
    permutes_at_receiver,
)
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.model import Layer
from rehearsal.models.operators import Operator
from rehearsal.simulator.lowering.layers.cuda_graphs import iter_is_graphed
from rehearsal.simulator.primitives.workload import Axis, HostTask, Message, Pattern, SequenceItem
from rehearsal.units import Bytes


def iter_operator_shards(layer: Layer, shard: ShardSpec) -> Iterator[tuple[Operator, ShardSpec]]:
    """Yield each operator with the share of its work that the most loaded GPU does.

    Operators come in forward order. Only the GEMMs of blocks are quantized.
    """
    if layer.role != "block" and shard.quantization is not None:
        shard = replace(shard, quantization=None)
    expert_shard = shard
    if shard.quantization is not None and shard.quantization.scope == "experts":
        shard = replace(shard, quantization=None)
    elif shard.quantization is not None and shard.quantization.scope == "dense":
        expert_shard = replace(shard, quantization=None)
    current_shard = shard
    modules = shard.graphed_modules
    graphed = iter_is_graphed(layer, modules) if modules else repeat(False)
    for operator, is_graphed in zip(layer.operators, graphed, strict=False):
        operator_shard = current_shard
        if isinstance(operator, TokenExchange):
            is_dispatch = operator.direction == "dispatch"
            current_shard = _expert_shard_spec(expert_shard) if is_dispatch else shard
            operator_shard = shard
        if operator.name in layer.tp_replicated:
            operator_shard = replace(operator_shard, tp_size=1)
        yield operator, replace(operator_shard, is_graphed=True) if is_graphed else operator_shard


def _expert_shard_spec(shard: ShardSpec) -> ShardSpec:
    """Return the most loaded GPU's `ShardSpec` for the expert operators of an MoE layer.

    If experts are not tensor-parallel, each TP rank contributes its own tokens.
    """
    samples = shard.experts.load_imbalance * shard.samples
    if not shard.experts.has_unsharded_experts:
        return replace(shard, samples=samples)
    samples_per_tp_rank = samples * gathered_tp_size(shard) / shard.tp_size
    return replace(shard, samples=samples_per_tp_rank, tp_size=1, sp_size=1)


def token_exchange_forward(exchange: TokenExchange, shard: ShardSpec) -> list[SequenceItem]:
    """Return the forward kernels and messages of an MoE token dispatch or combine."""
    kernels, expert_kernels = _split_kernels(exchange, shard, is_backward=False)
    if exchange.direction == "dispatch":
        messages = _messages_to_experts(exchange, shard)
        gather = _token_collective(exchange, shard, "all-gather")
        return [*gather, build_routing_task(exchange, shard), *kernels, *messages, *expert_kernels]
    messages = _messages_from_experts(exchange, shard)
    scatter = _token_collective(exchange, shard, "reduce-scatter")
    all_reduce = _partial_sum_all_reduce(exchange, shard, exchange.token_bytes(shard))
    return [*expert_kernels, *messages, *kernels, *all_reduce, *scatter]


def token_exchange_backward(exchange: TokenExchange, shard: ShardSpec) -> list[SequenceItem]:
    """Return the backward kernels and messages of an MoE token dispatch or combine."""
    kernels, expert_kernels = _split_kernels(exchange, shard, is_backward=True)
    if exchange.direction == "combine":
        gather = _token_collective(exchange, shard, "all-gather")
        routing = build_routing_task(exchange, shard)
        all_reduce = _partial_sum_all_reduce(exchange, shard, exchange.routing_weight_bytes(shard))
        messages = _messages_to_experts(exchange, shard)
        return [*gather, routing, *kernels, *all_reduce, *messages, *expert_kernels]
    items: list[SequenceItem] = [*expert_kernels, *_messages_from_experts(exchange, shard)]
    if _dispatches_gathered_tokens(shard) and not shard.experts.has_unsharded_experts:
        # Each TP rank has partial gradients of all rows.
        row_bytes = shard.sp_size * exchange.exchanged_bytes(shard)
        items.append(_exchange_message(exchange, "all-reduce", "tensor", row_bytes))
    all_reduce = _partial_sum_all_reduce(exchange, shard, exchange.token_bytes(shard))
    return [*items, *kernels, *all_reduce]


def iter_recomputed_messages(
    layer: Layer, shard: ShardSpec, *, resends_tokens: bool
) -> Iterator[Message]:
    """Yield the collectives of an MoE layer that per-operator checkpointing does not save."""
    for exchange in layer.operators:
        if not isinstance(exchange, TokenExchange):
            continue
        if exchange.direction == "dispatch":
            yield from _token_collective(exchange, shard, "all-gather")
        if resends_tokens:
            yield from _ep_messages(exchange, shard, "all-gather")


def build_routing_task(exchange: TokenExchange, shard: ShardSpec) -> HostTask:
    """Build the host's work for an MoE layer's router and dispatcher in one pass."""
    ep_size = shard.experts.ep_size
    local_experts = exchange.num_experts / ep_size
    return HostTask("routing", "routing", local_experts=local_experts, is_distributed=ep_size > 1)


def build_grad_all_reduces(
    grad_bytes: Bytes, expert_grad_bytes: Bytes, *, has_expert_replicas: bool
) -> tuple[Message, ...]:
    """Build the all-reduces of dense and expert gradients, each in its own group.

    `grad_bytes` includes `expert_grad_bytes`. Expert gradients are reduced only if several GPUs
    hold the same experts.
    """
    dense = Message("gradients", "all-reduce", "data", grad_bytes - expert_grad_bytes)
    if not expert_grad_bytes or not has_expert_replicas:
        return (dense,) if dense.num_bytes else ()
    expert = Message("expert gradients", "all-reduce", "expert-data", expert_grad_bytes)
    return (dense, expert) if dense.num_bytes else (expert,)


def _messages_to_experts(exchange: TokenExchange, shard: ShardSpec) -> Iterator[Message]:
    """Yield the EP group's messages to the experts, then any TP all-gather."""
    for message in _ep_messages(exchange, shard, "all-gather"):
        yield replace(message, num_bytes=dispatch_size_ratio(shard) * message.num_bytes)
    if _gathers_across_tp(shard):
        size = shard.sp_size * dispatch_size_ratio(shard) * exchange.received_bytes(shard)
        yield _exchange_message(exchange, "all-gather", "tensor", size)


def _messages_from_experts(exchange: TokenExchange, shard: ShardSpec) -> Iterator[Message]:
    """Yield any TP reduce-scatter, then the EP group's messages back from the experts."""
    if _gathers_across_tp(shard):
        size = shard.sp_size * exchange.received_bytes(shard)
        yield _exchange_message(exchange, "reduce-scatter", "tensor", size)
    yield from reversed([*_ep_messages(exchange, shard, "reduce-scatter")])


def _gathers_across_tp(shard: ShardSpec) -> bool:
    """Return whether sequence-parallel ranks all-gather their rows for tensor-parallel experts."""
    return gathered_tp_size(shard) > 1 and not shard.experts.gathers_tokens


def _dispatches_gathered_tokens(shard: ShardSpec) -> bool:
    """Return whether each sequence-parallel rank dispatches the tokens of all of them."""
    return gathered_tp_size(shard) > 1 and shard.experts.gathers_tokens


def _token_collective(
    exchange: TokenExchange, shard: ShardSpec, pattern: Pattern
) -> Iterator[Message]:
    """Yield the all-gather or reduce-scatter of the tokens, if an MoE layer works on all."""
    if shard.sp_size > 1 and shard.experts.gathers_tokens:
        yield _exchange_message(exchange, pattern, "tensor", exchange.token_bytes(shard))


def _split_kernels(
    exchange: TokenExchange, shard: ShardSpec, *, is_backward: bool
) -> tuple[tuple[KernelWork, ...], tuple[KernelWork, ...]]:
    """Return the kernels on the tokens' side of the messages, and those on the experts' side."""
    permute = exchange.permute_kernels(shard, is_backward=is_backward)
    if permutes_at_receiver(shard):
        return (), permute
    return permute, exchange.sort_kernels(shard, is_backward=is_backward)


def _ep_messages(
    exchange: TokenExchange, shard: ShardSpec, pattern_for_all_tokens: Pattern
) -> Iterator[Message]:
    """Yield one collective of the EP group, or an inter-node and an intra-node all-to-all."""
    experts = shard.experts
    if experts.ep_size <= 1:
        return
    num_token_shards = shard.sp_size if _dispatches_gathered_tokens(shard) else 1
    size = num_token_shards * exchange.received_bytes(shard)
    if experts.sends_all_tokens or experts.dispatch_group_size <= 1:
        pattern = pattern_for_all_tokens if experts.sends_all_tokens else "all-to-all"
        yield _exchange_message(exchange, pattern, "expert", size)
        return
    num_nodes = experts.ep_size / experts.dispatch_group_size
    if num_nodes > 1:
        inter_node_bytes = num_token_shards * exchange.inter_node_bytes(shard)
        yield _exchange_message(exchange, "all-to-all", "expert-across", inter_node_bytes)
    if experts.sends_unique_tokens:  # only the tokens of its own node are not forwarded
        size /= num_nodes
    yield _exchange_message(exchange, "all-to-all", "expert-inside", size)


def _partial_sum_all_reduce(
    exchange: TokenExchange, shard: ShardSpec, size: Bytes
) -> Iterator[Message]:
    """Yield the TP all-reduce of partial outputs or gradients without sequence parallelism."""
    if shard.tp_size > 1 and shard.sp_size <= 1:
        yield _exchange_message(exchange, "all-reduce", "tensor", size)


def _exchange_message(
    exchange: TokenExchange, pattern: Pattern, axis: Axis, size: Bytes
) -> Message:
    return Message(f"{exchange.name} {pattern}", pattern, axis, size)
