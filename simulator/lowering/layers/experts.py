"""Experts on several devices: which messages carry tokens to them and back.

Around the products of the experts, by direction of the pass:

================  ================================  ================================
                  expert parallelism                tensor parallelism of experts
================  ================================  ================================
dispatch forward  all-to-all after the copying      all-gather of the rows after it*
combine forward   all-to-all before the sum         reduce-scatter of the rows before
                                                    it*, or all-reduce of the tokens
                                                    after the sum
combine backward  all-to-all after the copying      all-gather of the rows after it*,
                                                    or all-reduce of the gradients of
                                                    the routes' weights
dispatch backw.   all-to-all before the sum         reduce-scatter of the rows before
                                                    it*, or all-reduce of the tokens
                                                    after the sum
================  ================================  ================================

With neighbours g > 1 a token crosses nodes once for each node that it goes to: an
all-to-all over the e / g ranks of one place in every node, with N copies of each token
(as many nodes as the routing allows, at most k and e / g), and one over the g ranks of
the node, with its k rows. What experts send is summed in their node first and takes the
same way back. Rows sent in fp8 are smaller on the way to experts only.

* under sequence parallelism, where each tensor rank dispatches its own tokens, as
Megatron-Core's all-to-all dispatcher does. Without it all tensor ranks dispatch all
tokens, and each holds a partial sum. Where experts are whole (`expert_tensor = 1`),
tensor ranks dispatch their own tokens to ranks of which they are some themselves, and
the right column is empty.

A device that has several experts sorts the rows that arrived by expert, and puts them
back before they return: they are read and written once more at dispatch and at combine,
forward and backward.

A router loads experts unevenly, and all wait for the device with most rows. Its rows
over the mean lengthen the products, and the messages with rows.

Limits: the two all-to-alls of a node-limited exchange follow one another, where DeepEP
passes tokens on as they come in; a token that meets two experts on one device goes
there twice; a plan's imbalance holds for nodes too. No tokens are sent before their
number is known, which costs a small message that is not modelled; nor is the sum of the
gradient norm over experts, a few bytes.

Source: Megatron-Core, MoEAlltoAllTokenDispatcher (token_dispatcher.py @d98e8a6; its
`sort_chunks_by_idxs`, and expert_tensor_parallel_size); node-limited
routing, DeepSeek-V3, arXiv:2412.19437, sections 2.1.2 and 3.2.2; fp8 on the way there,
section 3.3.3 (from memory).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from rehearsal.models.mixture import TokenExchange
from rehearsal.models.model import Layer
from rehearsal.models.operators import Operator
from rehearsal.models.work import Share, Work, memory_work
from rehearsal.simulator.primitives.workload import Axis, Item, Message, Pattern
from rehearsal.topologies.units import Bytes


def loaded(layer: Layer, share: Share) -> Iterator[tuple[Operator, Share]]:
    """Operators in forward order, each with the share of the fullest device.

    Only products of blocks are cast to a narrow format.
    """
    if layer.role != "block" and share.casts is not None:
        share = replace(share, casts=None)
    routed = share
    if share.casts is not None and share.casts.scope == "experts":
        share = replace(share, casts=None)
    elif share.casts is not None and share.casts.scope == "dense":
        routed = replace(share, casts=None)
    here = share
    for operator in layer.operators:
        if isinstance(operator, TokenExchange):
            here = _at_experts(routed) if operator.direction == "dispatch" else share
            yield operator, share
        else:
            yield operator, here


def _at_experts(share: Share) -> Share:
    """Share between dispatch and combine on the fullest device.

    Where experts are whole, each tensor rank comes with its own tokens.
    """
    samples = share.experts.load * share.samples
    if not share.experts.is_whole:
        return replace(share, samples=samples)
    per_tensor_rank = samples / share.tensor
    return replace(share, samples=per_tensor_rank, tensor=1, sequence=1)


def exchange_forward(exchange: TokenExchange, share: Share) -> list[Item]:
    """Copying and sending tokens, or the reverse, in a forward pass."""
    works = exchange.forward(share)
    if exchange.direction == "dispatch":
        return [*works, *_sent(exchange, share), *_sorted(exchange, share, "F")]
    back: list[Item] = [*_sorted(exchange, share, "F"), *_returned(exchange, share)]
    return [*back, *works, *_summed(exchange, share)]


def exchange_backward(exchange: TokenExchange, share: Share) -> list[Item]:
    """The same for gradients, which take the opposite way."""
    works = exchange.backward_input(share)
    if exchange.direction == "combine":
        there: list[Item] = [*_sent(exchange, share), *_sorted(exchange, share, "I")]
        return [*works, *_weighed(exchange, share), *there]
    back: list[Item] = [*_sorted(exchange, share, "I"), *_returned(exchange, share)]
    return [*back, *works, *_summed(exchange, share)]


def gradient_sums(gradients: Bytes, of_experts: Bytes, *, has_copies: bool) -> tuple[Message, ...]:
    """Sums of gradients: of the experts only over those that hold them.

    Args:
        gradients: of a device, those of its experts included [B].
        of_experts: those of experts that not all replicas hold [B].
        has_copies: whether there are several devices with the same experts.
    """
    dense = Message("gradients", "all-reduce", "data", gradients - of_experts)
    if not of_experts or not has_copies:
        return (dense,) if dense.size else ()
    apart = Message("expert gradients", "all-reduce", "expert-data", of_experts)
    return (dense, apart) if dense.size else (apart,)


def _sent(exchange: TokenExchange, share: Share) -> Iterator[Message]:
    """Messages that carry rows to the experts: between devices, then to all of one."""
    rows = share.experts.load * exchange.exchanged_bytes(share)
    if share.experts.dispatched is not None:
        rows = rows * share.experts.dispatched / share.element
    yield from _exchanged(exchange, share, rows)
    if _has_parts(share):
        yield _message(exchange, "all-gather", "tensor", share.sequence * rows)


def _returned(exchange: TokenExchange, share: Share) -> Iterator[Message]:
    """Messages that carry rows back: the same in reverse."""
    rows = share.experts.load * exchange.exchanged_bytes(share)
    if _has_parts(share):
        yield _message(exchange, "reduce-scatter", "tensor", share.sequence * rows)
    yield from reversed([*_exchanged(exchange, share, rows)])


def _has_parts(share: Share) -> bool:
    """Whether tensor ranks dispatch their tokens to parts of experts."""
    return share.sequence > 1 and not share.experts.is_whole


def _sorted(exchange: TokenExchange, share: Share, letter: str) -> Iterator[Work]:
    """Sorting of rows by expert, before or after all experts of a device.

    What arrived in a narrow format is sorted in it.
    """
    if exchange.experts <= share.experts.ranks:
        return
    rows = share.experts.load * exchange.exchanged_bytes(share)
    if _has_parts(share):
        rows = share.sequence * rows
    is_there = (letter == "F") == (exchange.direction == "dispatch")
    if is_there and share.experts.dispatched is not None:
        rows = rows * share.experts.dispatched / share.element
    yield memory_work(f"{exchange.name} permute {letter}", 2.0 * rows)


def _exchanged(exchange: TokenExchange, share: Share, rows: Bytes) -> Iterator[Message]:
    """Messages that carry rows between devices: at once, or by nodes.

    Args:
        exchange: of tokens.
        share: of the device.
        rows: of all experts of the device's tokens [B].
    """
    if share.experts.ranks <= 1:
        return
    if share.experts.neighbours <= 1:
        yield _message(exchange, "all-to-all", "expert", rows)
        return
    reached = min(share.experts.ranks / share.experts.neighbours, exchange.copies)
    reached = min(share.experts.nodes or reached, reached)
    if share.experts.ranks > share.experts.neighbours:
        copies = rows * reached / exchange.copies
        yield _message(exchange, "all-to-all", "expert-across", copies)
    yield _message(exchange, "all-to-all", "expert-inside", rows)


def _summed(exchange: TokenExchange, share: Share) -> Iterator[Message]:
    """Sum of the partial results of tensor ranks that have all tokens."""
    if share.tensor > 1 and share.sequence <= 1:
        size = exchange.token_bytes(share)
        yield _message(exchange, "all-reduce", "tensor", size)


def _weighed(exchange: TokenExchange, share: Share) -> Iterator[Message]:
    """Sum of the gradients of weights, which partial results give in part."""
    if share.tensor > 1 and share.sequence <= 1:
        size = exchange.weight_bytes(share)
        yield _message(exchange, "all-reduce", "tensor", size)


def _message(exchange: TokenExchange, pattern: Pattern, axis: Axis, size: Bytes) -> Message:
    return Message(f"{exchange.name} {pattern}", pattern, axis, size)
