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

With g > 1 of the e expert ranks per node, a token crosses the network once per destination node.
One all-to-all over e / g ranks carries a copy per node that routing allows (at most `top_k` and e /
g). A second one over the node's g ranks carries the `top_k` rows. Outputs are summed within the
node and return the same way. FP8 shrinks only the messages to the experts.

A GPU with several experts sorts the rows from other ranks by expert and unsorts them afterwards.
That is one extra read and write at dispatch and at combine, in both passes. All ranks wait for the
most loaded GPU, so `load_imbalance` scales the expert GEMMs and the messages that carry rows.

Limits: the two node-limited all-to-alls run sequentially, whereas DeepEP pipelines them. A token
routed to two experts on one GPU is sent twice. The plan's imbalance also applies to nodes. The
exchange of token counts costs only host time. The experts' gradient-norm all-reduce is free.

Source: Megatron-Core, MoEAlltoAllTokenDispatcher (token_dispatcher.py @d98e8a6,
`sort_chunks_by_idxs`, expert_tensor_parallel_size); DeepSeek-V3, arXiv:2412.19437, sections 2.1.2
and 3.2.2 for node-limited routing, 3.3.3 for fp8 dispatch (from memory).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.model import Layer
from rehearsal.models.moe import TokenExchange
from rehearsal.models.operators import Operator
from rehearsal.simulator.primitives.workload import Axis, HostTask, Message, Pattern, SequenceItem
from rehearsal.topologies.units import Bytes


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
    for operator in layer.operators:
        if isinstance(operator, TokenExchange):
            is_dispatch = operator.direction == "dispatch"
            current_shard = _expert_shard_spec(expert_shard) if is_dispatch else shard
            yield operator, shard
        else:
            yield operator, current_shard


def _expert_shard_spec(shard: ShardSpec) -> ShardSpec:
    """Return the most loaded GPU's `ShardSpec` for the expert operators of an MoE layer.

    If experts are not tensor-parallel, each TP rank contributes its own tokens.
    """
    samples = shard.experts.load_imbalance * shard.samples
    if not shard.experts.has_unsharded_experts:
        return replace(shard, samples=samples)
    samples_per_tp_rank = samples / shard.tp_size
    return replace(shard, samples=samples_per_tp_rank, tp_size=1, sp_size=1)


def token_exchange_forward(exchange: TokenExchange, shard: ShardSpec) -> list[SequenceItem]:
    """Return the forward kernels and messages of an MoE token dispatch or combine."""
    kernels, sort_kernels = exchange.forward(shard), _sort_kernels(exchange, shard, "F")
    if exchange.direction == "dispatch":
        messages = _messages_to_experts(exchange, shard)
        gather = _token_collective(exchange, shard, "all-gather")
        return [*gather, build_routing_task(exchange, shard), *kernels, *messages, *sort_kernels]
    messages = _messages_from_experts(exchange, shard)
    scatter = _token_collective(exchange, shard, "reduce-scatter")
    all_reduce = _partial_sum_all_reduce(exchange, shard, exchange.token_bytes(shard))
    return [*sort_kernels, *messages, *kernels, *all_reduce, *scatter]


def token_exchange_backward(exchange: TokenExchange, shard: ShardSpec) -> list[SequenceItem]:
    """Return the backward kernels and messages of an MoE token dispatch or combine."""
    kernels, sort_kernels = exchange.backward_input(shard), _sort_kernels(exchange, shard, "I")
    if exchange.direction == "combine":
        gather = _token_collective(exchange, shard, "all-gather")
        routing = build_routing_task(exchange, shard)
        all_reduce = _partial_sum_all_reduce(exchange, shard, exchange.routing_weight_bytes(shard))
        messages = _messages_to_experts(exchange, shard)
        return [*gather, routing, *kernels, *all_reduce, *messages, *sort_kernels]
    items: list[SequenceItem] = [*sort_kernels, *_messages_from_experts(exchange, shard)]
    if _dispatches_gathered_tokens(shard):  # each TP rank has partial gradients of all rows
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
            yield from _all_to_alls(exchange, shard, _routed_bytes(exchange, shard))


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


def _routed_bytes(exchange: TokenExchange, shard: ShardSpec) -> Bytes:
    """Return the bytes of the rows that the most loaded GPU exchanges."""
    routed_bytes = shard.experts.load_imbalance * exchange.exchanged_bytes(shard)
    return shard.sp_size * routed_bytes if _dispatches_gathered_tokens(shard) else routed_bytes


def _messages_to_experts(exchange: TokenExchange, shard: ShardSpec) -> Iterator[Message]:
    """Yield the all-to-alls to the experts, then any TP all-gather."""
    routed_bytes = _routed_bytes(exchange, shard)
    if shard.experts.dispatch_dtype_bytes is not None:
        routed_bytes = routed_bytes * shard.experts.dispatch_dtype_bytes / shard.dtype_bytes
    yield from _all_to_alls(exchange, shard, routed_bytes)
    if _gathers_across_tp(shard):
        yield _exchange_message(exchange, "all-gather", "tensor", shard.sp_size * routed_bytes)


def _messages_from_experts(exchange: TokenExchange, shard: ShardSpec) -> Iterator[Message]:
    """Yield any TP reduce-scatter, then the all-to-alls back from the experts."""
    routed_bytes = _routed_bytes(exchange, shard)
    if _gathers_across_tp(shard):
        yield _exchange_message(exchange, "reduce-scatter", "tensor", shard.sp_size * routed_bytes)
    yield from reversed([*_all_to_alls(exchange, shard, routed_bytes)])


def _gathers_across_tp(shard: ShardSpec) -> bool:
    """Return whether sequence-parallel ranks all-gather their rows for tensor-parallel experts."""
    experts = shard.experts
    return shard.sp_size > 1 and not experts.has_unsharded_experts and not experts.gathers_tokens


def _dispatches_gathered_tokens(shard: ShardSpec) -> bool:
    """Return whether each sequence-parallel rank dispatches the tokens of all of them."""
    experts = shard.experts
    return shard.sp_size > 1 and not experts.has_unsharded_experts and experts.gathers_tokens


def _token_collective(
    exchange: TokenExchange, shard: ShardSpec, pattern: Pattern
) -> Iterator[Message]:
    """Yield the all-gather or reduce-scatter of the tokens, if an MoE layer works on all."""
    if shard.sp_size > 1 and shard.experts.gathers_tokens:
        yield _exchange_message(exchange, pattern, "tensor", exchange.token_bytes(shard))


def _sort_kernels(
    exchange: TokenExchange, shard: ShardSpec, pass_kind: str
) -> Iterator[KernelWork]:
    """Yield the kernel that sorts or unsorts the routed tokens by local expert.

    Tokens that arrive in fp8 are sorted in fp8.
    """
    has_several_senders = shard.experts.ep_size > 1 or _gathers_across_tp(shard)
    if exchange.num_experts <= shard.experts.ep_size or not has_several_senders:
        return
    routed_bytes = _routed_bytes(exchange, shard)
    if _gathers_across_tp(shard):
        routed_bytes = shard.sp_size * routed_bytes
    # Rows go to the experts in a forward dispatch and in a backward combine.
    is_toward_experts = (pass_kind == "F") == (exchange.direction == "dispatch")
    if is_toward_experts and shard.experts.dispatch_dtype_bytes is not None:
        routed_bytes = routed_bytes * shard.experts.dispatch_dtype_bytes / shard.dtype_bytes
    yield memory_kernel(f"{exchange.name} permute {pass_kind}", 2.0 * routed_bytes)


def _all_to_alls(
    exchange: TokenExchange, shard: ShardSpec, routed_bytes: Bytes
) -> Iterator[Message]:
    """Yield one flat all-to-all, or an inter-node and an intra-node one."""
    if shard.experts.ep_size <= 1:
        return
    if shard.experts.dispatch_group_size <= 1:
        yield _exchange_message(exchange, "all-to-all", "expert", routed_bytes)
        return
    num_nodes = shard.experts.ep_size / shard.experts.dispatch_group_size
    max_nodes = shard.experts.max_groups_per_token or num_nodes
    num_nodes_reached = min(num_nodes, exchange.top_k, max_nodes)
    if shard.experts.ep_size > shard.experts.dispatch_group_size:
        inter_node_bytes = routed_bytes * num_nodes_reached / exchange.top_k
        yield _exchange_message(exchange, "all-to-all", "expert-across", inter_node_bytes)
    yield _exchange_message(exchange, "all-to-all", "expert-inside", routed_bytes)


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
