"""What a layer keeps, and what it takes beside that while its backward runs.

An operator's backward has the gradient of its output, makes that of its input, and, if
it has weights, a fresh gradient of those beside the sum over micro-batches. A layer
takes what its largest operator does. Of attention over several devices' tokens, keys
and values of others come on top, and of experts the rows on both sides of an exchange.

The loss adds temporaries of its own (`logits`).

Limits: what a layer keeps stays until its backward has ended, copies of logits too.
The dense gradient of an embedding's table comes when all else is gone, and is not
counted; nor are forward passes, which need less than the backward of the same layer. Of
an element-wise operator, one gradient is as large as what it keeps.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.mixture import ExpertLinear, TokenExchange
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Embedding, EmbeddingBag, Linear, Operator, Split
from rehearsal.models.quantization import Dequantize
from rehearsal.models.softmax import MaskedSoftmax
from rehearsal.models.work import Share
from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.lowering.layers.context import ulysses_bytes
from rehearsal.simulator.lowering.layers.experts import loaded
from rehearsal.simulator.lowering.layers.saved_activations import (
    saved_activation_bytes,
    saved_for_weights,
)
from rehearsal.simulator.lowering.stages import local_parameters
from rehearsal.simulator.prediction.memory.logits import LossSetup, logits_memory
from rehearsal.topologies.units import Bytes, Count


class Needs(NamedTuple):
    """What a layer takes for one micro-batch [B each].

    Fields:
        saved: from forward to backward.
        recomputed: more than that while a backward has computed it again.
        saved_for_weights: from the first part of a backward to the second.
        gradients: the most that gradients of activations take at once.
        fresh: the largest gradient of weights before it is added to the sum.
        both: the most that an operator takes of the two together.
        forward: the most that its forward takes, what it saves included; 0 where that
            is not known.
        allocating: instead of `both` where its gradients become `.grad`; None if the
            same.
    """

    saved: Bytes
    recomputed: Bytes
    saved_for_weights: Bytes
    gradients: Bytes
    fresh: Bytes
    both: Bytes
    forward: Bytes = 0.0
    allocating: Bytes | None = None


def layer_needs(  # noqa: PLR0913 - what a plan says of a layer
    layer: Layer,
    share: Share,
    recompute: str,
    *,
    loss_copies: Count,
    method: str,
    keeps_parts: bool = False,
    loss: LossSetup = LossSetup(),  # noqa: B008 - immutable
) -> Needs:
    """Memory that a layer takes on one device.

    Args:
        layer: of the model.
        share: of the device.
        recompute: which activations the backward computes again.
        loss_copies: of the logits in fp32 that the loss has at once [1].
        method: how attention meets the keys and values of other devices.
        keeps_parts: whether tensor ranks divide the input that is kept of a block.
        loss: how torch's `cross_entropy` runs.
    """
    return _needs(layer, share, recompute, loss_copies, method, keeps_parts, loss)


@lru_cache(maxsize=1024)
def _needs(  # noqa: PLR0913, PLR0917 - as `layer_needs`
    layer: Layer,
    share: Share,
    recompute: str,
    loss_copies: Count,
    method: str,
    keeps_parts: bool,
    setup: LossSetup,
) -> Needs:
    saved = saved_activation_bytes(layer, share, recompute)
    if keeps_parts and layer.role == "block" and recompute == "full":
        saved = saved / share.tensor
    exchanged = _saved_by_ulysses(layer, share) if method == "ulysses" else 0.0
    if recompute in {"none", "selective"}:
        saved = saved + exchanged
    if layer.recorded:
        return _recorded_needs(layer, share, saved)
    gradients: Bytes = 0.0
    fresh: Bytes = 0.0
    both: Bytes = 0.0
    for operator, operator_share in loaded(layer, share):
        passing = passing_gradients(operator, operator_share, method)
        weight = fresh_gradient(operator, operator_share)
        gradients = maximum(gradients, passing)
        fresh = maximum(fresh, weight)
        both = maximum(both, passing + weight)
    logits = logits_memory(layer, share, loss_copies, setup)
    loss = logits.temporaries + logits.freed - logits.other_chunks
    return Needs(
        saved + logits.saved,
        maximum(saved_activation_bytes(layer, share, "none") + exchanged - saved, 0.0),
        saved_for_weights(layer, share),
        gradients + loss,
        fresh,
        both + loss,
    )


def _recorded_needs(layer: Layer, share: Share, saved: Bytes) -> Needs:
    """The needs that a capture measured."""
    assert layer.recorded
    peak = layer.recorded.peak
    fresh: Bytes = 0.0
    for operator, operator_share in loaded(layer, share):
        fresh = maximum(fresh, fresh_gradient(operator, operator_share))
    return Needs(
        saved=saved,
        recomputed=maximum(saved_activation_bytes(layer, share, "none") - saved, 0.0),
        saved_for_weights=saved_for_weights(layer, share),
        gradients=peak("backward", share),
        fresh=fresh,
        both=peak("accumulating", share),
        forward=peak("forward", share),
        allocating=peak("allocating", share),
    )


def _saved_by_ulysses(layer: Layer, share: Share) -> Bytes:
    """Attention's output before its all-to-all, and replicated KV heads [B]."""
    total = 0.0
    for operator in layer.operators:
        if isinstance(operator, FlashAttention) and share.context > 1:
            _, keys, values, output = ulysses_bytes(operator, share).values()
            total += output + keys + values - operator.key_value_bytes(share)
    return total


def passing_gradients(operator: Operator, share: Share, method: str) -> Bytes:
    """Gradients of an operator's output and input [B]."""
    if isinstance(operator, Linear):
        return _of_linear(operator, share)
    if isinstance(operator, Dequantize):
        return operator.buffer_bytes(share) + passing_gradients(operator.matrix, share, method)
    if isinstance(operator, ExpertLinear):
        return operator.kept_for_weight(share)
    if isinstance(operator, FlashAttention):
        return _of_attention(operator, share, method)
    if isinstance(operator, MaskedSoftmax):
        return operator.saved_bytes(share) + operator.temporaries(share)
    if isinstance(operator, TokenExchange):
        return 2.0 * share.experts.load * operator.exchanged_bytes(share)
    if isinstance(operator, Elementwise):
        passing = operator.saved_bytes(share) + operator.temporaries(share)
        return 0.0 if operator.kind == "loss" else passing
    products = (work for work in operator.forward(share) if work.kind == "matrix")
    results = (work.rows * work.columns * work.batch for work in products)
    return operator.saved_bytes(share) + share.element * sum(results)


def _of_linear(operator: Linear, share: Share) -> Bytes:
    """The same for a product; sequence parallelism gathers its input again."""
    inner = operator.inner / (share.tensor if operator.split is Split.ROW else 1)
    columns = operator.columns / (share.tensor if operator.split is Split.COLUMN else 1)
    rows = operator.rows / (share.sequence if operator.split is Split.NONE else 1)
    elements = rows * (inner + columns)
    if operator.split is Split.COLUMN and share.sequence > 1:
        gathered = rows * inner * (share.sequence > 1)
        elements = elements + gathered
    return share.element * share.samples * elements


def _of_attention(operator: FlashAttention, share: Share, method: str) -> Bytes:
    """Gradients of output, queries, keys and values, and others' keys.

    Around a ring there are the keys and values in use and those that arrive, and as
    many gradients of them; gathered, those of all devices.
    """
    values = operator.value_width or operator.width
    heads = operator.heads / share.tensor
    width = 2 * (operator.width + values)
    local_bytes = share.element * share.samples * heads * operator.tokens * width
    if share.context <= 1:
        return local_bytes
    if method == "ulysses":  # an all-to-all has an input and an output buffer
        return local_bytes + ulysses_bytes(operator, share)["queries"]
    copies = share.context if method == "all-gather" else 2
    return local_bytes + 2 * copies * operator.key_value_bytes(share)


def fresh_gradient(operator: Operator, share: Share) -> Bytes:
    """Gradient of an operator's weights as it is computed [B]."""
    if isinstance(operator, Embedding | EmbeddingBag):
        return 0.0
    if isinstance(operator, Linear) and operator.is_frozen:
        return 0.0
    if isinstance(operator, Linear) and not operator.owns_weight:
        return share.element * operator.inner * operator.columns / share.tensor
    return share.element * local_parameters(operator, share.tensor, share.experts.ranks)
