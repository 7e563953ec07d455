"""Forward and backward passes of layers as items, with what they send.

What tensor ranks send is in `tensor_split`, what experts and attention over several
devices send, in `experts` and `context`, and what operators that divide the places of
a grid, in `halo_exchange`; what torch's DTensor sends otherwise, in `dtensor`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.mixture import ExpertLinear, TokenExchange
from rehearsal.models.model import Layer
from rehearsal.models.operators import (
    Convolution,
    Elementwise,
    Embedding,
    EmbeddingBag,
    Linear,
    Operator,
    Split,
    VectorExchange,
)
from rehearsal.models.operators.casts import casts_backward, casts_forward, transposes
from rehearsal.models.work import Share, Work, memory_work
from rehearsal.simulator.lowering.layers.checkpoint_policy import (
    repeated_modules,
    repeated_operators,
)
from rehearsal.simulator.lowering.layers.context import attention_backward, attention_forward
from rehearsal.simulator.lowering.layers.dtensor import dtensor_backward, gathered
from rehearsal.simulator.lowering.layers.early_stop import read_again
from rehearsal.simulator.lowering.layers.experts import exchange_backward, exchange_forward, loaded
from rehearsal.simulator.lowering.layers.halo_exchange import border, gradient_border
from rehearsal.simulator.lowering.layers.options import PLAIN, PassOptions
from rehearsal.simulator.lowering.layers.shares import input_bytes, tokens_gathered, tokens_returned
from rehearsal.simulator.lowering.layers.tensor_split import (
    gather_received,
    gathering,
    is_split,
    split_backward_input,
    split_forward,
)
from rehearsal.simulator.lowering.stages import local_parameters
from rehearsal.simulator.planning.tables.value_types import BY_OPERATORS, Recompute
from rehearsal.simulator.primitives.workload import Beside, Item, Message, Repeat

_PRODUCTS = ("matrix", "grouped")
Gradients = tuple[tuple[Item, ...], tuple[Work, ...]]
"""What an operator's gradients take: those of its inputs, and those of its weights."""


@dataclass(frozen=True, slots=True)
class Passes:
    """Items of one layer.

    Fields:
        forward: F.
        backward: B, with whatever recomputation repeats before it.
        backward_input: I, the same without what only weights need.
        backward_weight: W, which sends nothing: what it needs of others was gathered
            for I.
        parts: B once more, operator by operator.
    """

    forward: tuple[Item, ...]
    backward: tuple[Item, ...]
    backward_input: tuple[Item, ...]
    backward_weight: tuple[Item, ...]
    parts: tuple[Gradients, ...]


def layer_passes(
    layer: Layer, share: Share, recompute: Recompute, options: PassOptions = PLAIN
) -> Passes:
    """Forward and backward items of `layer` on one device.

    Plans that divide a layer alike have the same ones.

    Args:
        layer: of the model.
        share: of the device.
        recompute: which activations the backward computes again.
        options: how its messages are sent.
    """
    # Whole numbers and others are equal, and add up to other last digits.
    kind = type(share.samples).__name__
    return _passes(layer, share, recompute, options, kind)


@lru_cache(maxsize=1024)
def _passes(
    layer: Layer, share: Share, recompute: Recompute, options: PassOptions, _: str
) -> Passes:
    operators = tuple(loaded(layer, share))
    by_operator = [
        _forward(operator, layer, operator_share, options) for operator, operator_share in operators
    ]
    gathered = tokens_gathered(layer, share)
    forward = (*gathered, *chain.from_iterable(by_operator))
    whole = forward
    if recompute == "full" and options.stops:
        by_operator = by_operator[: len(read_again(layer.operators))]
        whole = (*gathered, *chain.from_iterable(by_operator))
    before = _repeated(layer, share, recompute, whole, options)
    backward: list[Item] = [*before]
    inputs: list[Item] = [*before]
    weights: list[Item] = []
    gradients: list[Gradients] = [(before, ())]
    for operator, operator_share in reversed(operators):
        parts = _backward_parts(operator, operator_share, options)
        if options.is_torch and operator_share.sequence > 1:
            parts = dtensor_backward(operator, operator_share, parts, options)
        backward += _in_a_row(operator, parts, options)
        inputs += parts[0]
        weights += parts[1]
        gradients.append((tuple(parts[0]), parts[1]))
    returned = tuple(tokens_returned(layer, share))
    backward += returned
    inputs += returned
    gradients.append((returned, ()))
    return Passes(forward, tuple(backward), tuple(inputs), tuple(weights), tuple(gradients))


def _repeated(
    layer: Layer, share: Share, recompute: Recompute, whole: tuple[Item, ...], options: PassOptions
) -> tuple[Item, ...]:
    """Recomputation before a layer's backward; `whole` where full."""
    if layer.role != "block" or recompute == "none":
        return ()
    if recompute == "full":
        if options.gathers_input and share.tensor > 1:
            whole = (gather_received(input_bytes(layer, share)), *whole)
        return (Repeat(whole, 1, "forward"),)
    if recompute in BY_OPERATORS:
        items = [*_gathered_again(layer, share, options)]
        for operator, operator_share in repeated_operators(layer, share, recompute):
            items += _again(operator, operator_share)
        return (Repeat(tuple(items), 1, "forward"),)
    forward = (
        _forward(operator, layer, operator_share, options)
        for operator, operator_share in repeated_modules(layer, share, stops=options.stops)
    )
    return (Repeat(tuple(chain.from_iterable(forward)), 1, "forward"),)


def _gathered_again(layer: Layer, share: Share, options: PassOptions) -> Iterator[Item]:
    """Gathering of inputs that were not kept, where backward has none."""
    if not options.is_torch or share.sequence <= 1:
        return
    for operator, operator_share in loaded(layer, share):
        if isinstance(operator, Linear) and operator.split is Split.COLUMN:
            yield from gathered(
                gathering(operator, operator_share, options), operator_share, options
            )


def _again(operator: Operator, share: Share) -> list[Item]:
    """Recomputation of one operator.

    What was scattered is kept; sums are repeated.
    """
    items: list[Item] = [*_cast(operator, share), *operator.forward(share)]
    is_summed = operator.split is Split.ROW and share.sequence <= 1
    if isinstance(operator, Linear) and is_summed and share.tensor > 1:
        columns = operator.rows * operator.columns
        size = share.element * share.samples * columns
        name = f"{operator.name} all-reduce"
        items.append(Message(name, "all-reduce", "tensor", size))
    return items


def _forward(operator: Operator, layer: Layer, share: Share, options: PassOptions) -> list[Item]:
    if isinstance(operator, TokenExchange):
        return exchange_forward(operator, share)
    if isinstance(operator, VectorExchange):
        return [_vectors(operator, share)]
    if isinstance(operator, FlashAttention) and share.context > 1:
        return attention_forward(operator, share, options.context)
    if isinstance(operator, Linear | Embedding) and is_split(operator, share):
        is_head = layer.role == "head"
        split = split_forward(operator, share, options, is_head=is_head)
        return [*_cast(operator, share), *split]
    items: list[Item] = [*_cast(operator, share), *operator.forward(share)]
    received = border(operator, share)
    return [received, *items] if received else items


def _vectors(exchange: VectorExchange, share: Share) -> Message:
    """All-to-all of vectors looked up, or of their gradients."""
    size = exchange.exchanged_bytes(share)
    return Message(f"{exchange.name} all-to-all", "all-to-all", "data", size)


def _cast(operator: Operator, share: Share) -> tuple[Work, ...]:
    """Cast of what a product reads, where it has to do that itself."""
    return casts_forward(operator, share) if isinstance(operator, Linear) else ()


def _in_a_row(
    operator: Operator, parts: tuple[list[Item], tuple[Work, ...]], options: PassOptions
) -> list[Item]:
    """Both parts in a row; a sum at the end of the first beside the second."""
    inputs, weights = parts
    last = inputs[-1] if inputs else None
    if options.is_beside and operator.split is Split.COLUMN and isinstance(last, Message):
        return [*inputs[:-1], Beside(last, weights)]
    return [*inputs, *weights]


def _backward_parts(
    operator: Operator, share: Share, options: PassOptions
) -> tuple[list[Item], tuple[Work, ...]]:
    """Items for the gradients of inputs, and kernels for those of weights."""
    inputs, weights = _gradient_parts(operator, share, options)
    if not isinstance(operator, Linear):
        return inputs, weights
    casts = casts_backward(operator, share)
    return [*casts, *inputs], (*transposes(operator, share), *weights)


def _gradient_parts(
    operator: Operator, share: Share, options: PassOptions
) -> tuple[list[Item], tuple[Work, ...]]:
    """The same, factors of products being in their format."""
    if isinstance(operator, TokenExchange):
        return exchange_backward(operator, share), ()
    if isinstance(operator, VectorExchange):
        return [_vectors(operator, share)], ()
    if isinstance(operator, FlashAttention) and share.context > 1:
        return attention_backward(operator, share, options.context), ()
    weight = operator.backward_weight(share)
    if operator.parameters and not isinstance(operator, EmbeddingBag):
        weight = _summed(weight, operator, share)
    if isinstance(operator, Linear | Embedding) and is_split(operator, share):
        return split_backward_input(operator, share, options), weight
    gradient = operator.backward_input(share)
    returned = gradient_border(operator, share)
    return [*gradient, returned] if returned else [*gradient], weight


def _summed(weight: tuple[Work, ...], operator: Operator, share: Share) -> tuple[Work, ...]:
    """Kernels of a fresh gradient and of adding it to the sum so far.

    Where products add, they read and write the sum and no fresh gradient.
    """
    if not share.sums_within or not isinstance(operator, Linear | ExpertLinear):
        return (*weight, accumulation(operator, share))
    count = local_parameters(operator, share.tensor, share.experts.ranks)
    more = (2.0 * share.gradient - share.element) * count
    return tuple(
        replace(work, size=work.size + more) if work.kind in _PRODUCTS else work for work in weight
    )


def accumulation(operator: Operator, share: Share) -> Work:
    """Addition of a fresh gradient to the one summed so far.

    Reads the fresh one, reads and writes the sum; bias and weight are added by
    kernels of their own.
    """
    count = local_parameters(operator, share.tensor, share.experts.ranks)
    tensors = 2 if _has_two_parameters(operator) else 1
    size = (share.element + 2.0 * share.gradient) * count
    return memory_work(f"{operator.name} accumulate", size, launches=tensors)


def _has_two_parameters(operator: Operator) -> bool:
    is_biased = isinstance(operator, Linear | Convolution) and operator.bias
    return is_biased or isinstance(operator, Elementwise)
