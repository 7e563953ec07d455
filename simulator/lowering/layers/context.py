"""Attention whose keys and values are on several devices (context parallelism).

==========  =====================================================================
ring        c steps, each with the keys and values of one device
  forward   beside each step but the last, they go on to the neighbour: c - 1 times
  backward  the other way round: beside the first step keys and values, beside the
            last their gradients, and both beside those between, as gradients are
            summed along the way
all-gather  all keys and values at once, before the one kernel
  forward   all-gather
  backward  all-gather again, as only the device's own were kept; afterwards a
            reduce-scatter of their gradients
ulysses     each device attends over whole sequences, with 1 / c of the heads
  forward   all-to-alls of queries, keys and values, then one of the output; with
            fewer KV heads than devices, those are replicated first
  backward  the same all-to-alls of the gradients, in reverse
==========  =====================================================================

Limits: keys and values of other devices take memory only while a step runs, and are not
counted in it.

Source: ring, Liu et al., arXiv:2310.01889, section 3 (from memory), with the messages
of TransformerEngine's context_parallel.py, AttnFuncWithCPAndKVP2P; all-gather, Llama 3,
arXiv:2407.21783, section 3.3.2, and AttnFuncWithCPAndKVAllGather of the same file;
Ulysses, Jacobs et al., arXiv:2309.14509, section 3 (from memory).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.context import Square, ring_squares, whole_square
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import Share, Work
from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.planning.tables.value_types import ContextMethod
from rehearsal.simulator.primitives.workload import Beside, Item, Message, Pattern, Repeat
from rehearsal.topologies.units import Bytes


class ContextOptions(NamedTuple):
    """How attention meets the keys of other devices.

    Fields:
        method: whether keys and values go around, are gathered, or are split by head.
        is_balanced: whether each device has a piece from either end of a sample.
        is_eager: whether steps are summed by eager PyTorch, in fp32.
    """

    method: ContextMethod = "ring"
    is_balanced: bool = True
    is_eager: bool = False


def attention_forward(
    attention: FlashAttention, share: Share, options: ContextOptions
) -> list[Item]:
    """Attention over the keys of all devices, with what it sends."""
    if options.method == "ulysses":
        *inputs, output = _head_exchanges(attention, share)
        return [*inputs, *attention.forward(replace(share, context=1)), output]
    size = attention.key_value_bytes(share)
    if options.method == "all-gather":
        square = _whole(attention, share, options)
        gathered = _gathering("all-gather", share.context * size)
        return [gathered, attention.forward_over(square, share)]
    first, square_of_others = _around(attention, share, options)
    later = (
        attention.forward_over(square_of_others, share),
        attention.summed_outputs(share, is_eager=options.is_eager),
    )
    works = ((attention.forward_over(first, share),), later, later)
    return _steps((size, size, None), works, share)


def attention_backward(
    attention: FlashAttention, share: Share, options: ContextOptions
) -> list[Item]:
    """Gradients of attention, with what it sends."""
    if options.method == "ulysses":
        *inputs, output = _head_exchanges(attention, share)
        return [output, *attention.backward_input(replace(share, context=1)), *inputs]
    size = attention.key_value_bytes(share)
    if options.method == "all-gather":
        square = _whole(attention, share, options)
        return [
            _gathering("all-gather", share.context * size),
            attention.backward_over(square, share),
            _gathering("reduce-scatter", share.context * size),
        ]
    last, square_of_others = _around(attention, share, options)
    kernel, summed = (
        attention.backward_over(square_of_others, share),
        attention.summed_gradients(share, is_eager=options.is_eager),
    )
    works = ((kernel,), (kernel, summed), (attention.backward_over(last, share), summed))
    return _steps((size, 2 * size, size), works, share)


def ulysses_bytes(attention: FlashAttention, share: Share) -> dict[str, Bytes]:
    """Size of each all-to-all of Ulysses on one device, in forward order [B]."""
    heads = attention.heads / share.tensor
    kv_heads = (attention.kv_heads or attention.heads) / share.tensor
    kv_heads = maximum(kv_heads, share.context)
    feature = share.element * share.samples * attention.tokens
    value_width = attention.value_width or attention.width
    return {
        "queries": feature * heads * attention.width,
        "keys": feature * kv_heads * attention.width,
        "values": feature * kv_heads * value_width,
        "attention output": feature * heads * value_width,
    }


def _head_exchanges(attention: FlashAttention, share: Share) -> list[Message]:
    return [
        Message(f"{name} all-to-all", "all-to-all", "context", size)
        for name, size in ulysses_bytes(attention, share).items()
    ]


def _whole(attention: FlashAttention, share: Share, options: ContextOptions) -> Square:
    return whole_square(
        attention.tokens,
        share.context,
        is_causal=attention.is_causal,
        is_balanced=options.is_balanced,
    )


def _around(
    attention: FlashAttention, share: Share, options: ContextOptions
) -> tuple[Square, Square]:
    return ring_squares(
        attention.tokens,
        share.context,
        is_causal=attention.is_causal,
        is_balanced=options.is_balanced,
    )


def _steps(
    sizes: Sequence[Bytes | None], works: Sequence[tuple[Work, ...]], share: Share
) -> list[Item]:
    """The first step, those between, and the last.

    Args:
        sizes: of what is sent beside each of the three; None for nothing [B].
        works: of each of the three.
        share: of the device.
    """
    first, between, last = (
        [*work] if size is None else [Beside(_passed_on(size), work)]
        for size, work in zip(sizes, works, strict=True)
    )
    count = share.context - 2
    repeated = [Repeat(tuple(between), count)] if count > 0 else []
    return [*first, *repeated, *last]


def _passed_on(size: Bytes) -> Message:
    name = "keys and values neighbour-exchange"
    return Message(name, "neighbour-exchange", "context", size)


def _gathering(pattern: Pattern, size: Bytes) -> Message:
    return Message(f"keys and values {pattern}", pattern, "context", size)
