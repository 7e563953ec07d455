"""Recomputation operator by operator: which results a block keeps, and what it repeats.

As torchtitan's selective policy `op` does it: kept are the block's input, the results
of the first, third, fifth, ... matrix product by weights, and those of attention in one
kernel; of rows that tensor ranks sum and scatter, the sum as well. The rest is computed
again, up to the last operator whose input the backward needs. Products that are one
here but several in torch (queries, keys, values; gate and up) count one by one.

For a Llama block of h features, f inner ones and g of grouped keys, without tensor
parallelism, kept are elements of h (input), h (queries), g (values), h (attention), f
(gate) and h (down) a token, and a statistic a head. The last h no backward reads; a
compiler that sees the whole block drops it.

MaxText chooses by names instead. With `all-but-qkv` queries, keys and values are kept
as attention reads them, and with `feed-forward` also its results and their projection,
so that of a block's products only gate and up are computed again. Scores that attention
stores are never kept.

Limits: experts' grouped products are not among those that are kept. After a layer's
last weights nothing is computed again: right for sums and dropout, too little for
activations and pooling after a convolution (AlexNet's would be free).

Source: torchtitan, `parallelisms/parallelize_llama.py`, December 2024 (`_save_list`,
`_get_custom_policy`); that it stops early, torch's checkpoint, from memory; MaxText,
`layers/models.py` @232060f, `save_qkv_proj` and `save_dot_with_context_except_mlp`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.model import Layer
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.recomputed_modules import selection
from rehearsal.models.work import Share
from rehearsal.simulator.lowering.layers.early_stop import read_again
from rehearsal.simulator.lowering.layers.experts import loaded
from rehearsal.topologies.units import Bytes

_BY_NAME = frozenset({"all-but-qkv", "feed-forward"})


class _Step(NamedTuple):
    """An operator, one matrix of it, and whether its result is kept."""

    operator: Operator
    share: Share
    is_kept: bool


def kept_by_operators(layer: Layer, share: Share, recompute: str) -> Bytes:
    """Activations that a block saves from forward to backward [B]."""
    elements = layer.output_elements / share.sequence
    kept = share.element * share.samples * elements
    steps = list(_steps(layer, share, recompute))
    if recompute != "operators":
        steps = steps[: _last_needing(steps)]
    for operator, operator_share, is_kept in steps:
        if isinstance(operator, Linear):
            kept = kept + _of_product(operator, operator_share, is_kept=is_kept)
        elif is_kept and isinstance(operator, FlashAttention):
            width = operator.value_width or operator.width
            rows = operator.heads * operator.tokens * width / operator_share.tensor
            kept = (
                kept
                + operator_share.element * operator_share.samples * rows
                + operator.saved_bytes(operator_share)
            )
    return kept


def repeated_operators(
    layer: Layer, share: Share, recompute: str = "operators"
) -> Iterator[tuple[Operator, Share]]:
    """Operators that the backward of a block recomputes, in forward order."""
    steps = list(_steps(layer, share, recompute))
    for step in steps[: _last_needing(steps)]:
        if not step.is_kept:
            yield step.operator, step.share


def repeated_modules(layer: Layer, share: Share, *, stops: bool) -> list[tuple[Operator, Share]]:
    """Operators that selective recomputation runs again, in forward order.

    Args:
        layer: a block.
        share: of the device.
        stops: whether a checkpoint ends once its saved tensors are restored.
    """
    places = selection(layer).repeated
    found = [each for place, each in enumerate(loaded(layer, share)) if place in places]
    if stops and layer.selective == ("core_attn",):
        return found[: len(read_again([operator for operator, _ in found]))]
    return found


def _last_needing(steps: list[_Step]) -> int:
    """Place of the last operator with weights, whose input is needed."""
    places = (place for place, step in enumerate(steps) if step.operator.parameters)
    return max(places, default=0)


def _steps(layer: Layer, share: Share, recompute: str) -> Iterator[_Step]:
    if recompute in _BY_NAME:
        kept = _named(layer.operators, has_results=recompute == "feed-forward")
        for place, (operator, operator_share) in enumerate(loaded(layer, share)):
            has_scores = operator.is_core_attention and not isinstance(operator, FlashAttention)
            yield _Step(operator, operator_share, place in kept and not has_scores)
        return
    count = 0
    for operator, operator_share in loaded(layer, share):
        if not isinstance(operator, Linear):
            yield _Step(operator, operator_share, isinstance(operator, FlashAttention))
            continue
        for columns in operator.parts or (operator.columns,):
            count += 1
            part = replace(operator, columns=columns, parts=())
            yield _Step(part, operator_share, count % 2 == 1)


def _named(operators: Sequence[Operator], *, has_results: bool) -> range:
    """Places from a block's first product up to attention, or to its projection."""
    products = [n for n, each in enumerate(operators) if isinstance(each, Linear)]
    cores = [n for n, each in enumerate(operators) if each.is_core_attention]
    if not cores:
        return range(0)
    later = (place + 1 for place in products if place > cores[-1])
    return range(products[0], next(later, cores[-1]) if has_results else cores[0])


def _of_product(operator: Linear, share: Share, *, is_kept: bool) -> Bytes:
    """Saved part of a product's result [B]."""
    columns = operator.columns / (share.tensor if operator.split is Split.COLUMN else 1)
    rows = operator.rows / (share.sequence if operator.split is Split.NONE else 1)
    whole = share.element * share.samples * rows * columns
    kept = whole if is_kept else 0.0
    if operator.split is Split.ROW and share.sequence > 1:
        return kept + whole / share.sequence
    return kept
