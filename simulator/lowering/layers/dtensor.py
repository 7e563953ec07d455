"""Sequence parallelism by torch's DTensor: where it does something else than Megatron.

=====================  =========================  =================================
operator               Megatron-LM                DTensor
=====================  =========================  =================================
column, backward       gathers its input again    kept the gathered input
  its gradient's sum   may be sent beside a       is not: the next kernel needs it
                       product
replicated, weights    sums their gradients over  sums each tensor's in every
                       tensor ranks once a step   backward
row, bias              among those                its gradient is whole: the output's
                                                  was gathered
replicated embedding   -                          gathers the output's gradient
fp8                    sends two bytes a number   gathers what is cast already
several samples        rows of tokens first: a    samples first, so that parts of
                       part is a block of memory  tokens are strided: copied into
                                                  blocks to be scattered, and out of
                                                  them when they were gathered
=====================  =========================  =================================

Where products run chunk by chunk (`decomposed`), the writer of what is sent already
writes blocks. Gradients of inputs are not sent so: they are the sum of several products
of torch, and its compiler takes apart only a product that is sent as it is.

Limits: that copies are their own kernels; a compiler may join some with their writers.

Source: derived from what torch 2.13 sends (`tests/torch/test_splits.py`); copies and
chunks, its `_functional_collectives.py` and `_inductor/fx_passes/micro_pipeline_tp.py`;
fp8, pytorch/ao, `float8_tensor_parallel.py`.
"""

from __future__ import annotations

from rehearsal.models.operators import Embedding, Operator, Split
from rehearsal.models.work import Share, Work, memory_work
from rehearsal.simulator.lowering.layers.options import PassOptions
from rehearsal.simulator.lowering.layers.tensors import operator_tensors
from rehearsal.simulator.primitives.workload import Item, Message, Pattern
from rehearsal.topologies.units import Bytes, Ratio

_Parts = tuple[list[Item], tuple[Work, ...]]


def narrowed(share: Share, options: PassOptions) -> Ratio:
    """Fraction of a message's bytes that remains where factors are cast before it [1].

    As DTensor casts, and as writers do under Transformer Engine.
    """
    sent = share.operand or share.element if options.is_torch else share.factor
    return sent / share.element


def gathered(message: Message, share: Share, options: PassOptions) -> list[Item]:
    """An all-gather of tokens, and what puts them in order."""
    return [message, *_in_order(message, share, options)]


def scattered(message: Message, share: Share, options: PassOptions) -> list[Item]:
    """Sum of what tensor ranks have of the tokens, put in order before."""
    return [*_in_order(message, share, options), message]


def _in_order(message: Message, share: Share, options: PassOptions) -> list[Item]:
    """A copy of a message's whole tensor, where samples are several."""
    is_torch = options.is_torch and share.sequence > 1
    samples = share.samples * share.context
    if not is_torch or samples <= 1:
        return []
    return [memory_work(f"{message.name} order", 2.0 * message.size * (samples > 1))]


def dtensor_backward(
    operator: Operator, share: Share, parts: _Parts, options: PassOptions
) -> _Parts:
    """A replicated operator's backward with what DTensor sends in it.

    Args:
        operator: over divided tokens.
        share: of the device.
        parts: as Megatron does it, for inputs and for weights.
        options: how messages are sent.
    """
    inputs, weights = parts
    if operator.split is not Split.NONE or not operator.parameters:
        return parts
    if isinstance(operator, Embedding):
        size = share.element * share.samples * operator.rows * operator.width
        message = _message(operator, "all-gather", size)
        return [*gathered(message, share, options), *inputs], weights
    sums = [
        _message(operator, "all-reduce", share.element * size)
        for size in operator_tensors(operator, share.tensor)
    ]
    return [*inputs, *sums], weights


def _message(operator: Operator, pattern: Pattern, size: Bytes) -> Message:
    return Message(f"{operator.name} gradient {pattern}", pattern, "tensor", size)
