"""Overlap an MoE layer's shared experts with its token exchange.

The first GEMM and the activation run during the dispatch, and the second GEMM during the combine.
Their gradients run during the backward pass of the same exchange.

Limits: the shared experts' TP collectives, and GEMMs that overlap those, are not hidden.

Source: Megatron-LM @d98e8a64, `transformer/moe/token_dispatcher.py` and `shared_experts.py`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, Repeat, SequenceItem

_OPERATORS_BY_MESSAGE = {
    "dispatch all-to-all": ("shared gate up", "shared swiglu", "shared up", "shared gelu"),
    "combine all-to-all": ("shared down",),
}


def overlap_shared_experts(items: tuple[SequenceItem, ...]) -> tuple[SequenceItem, ...]:
    """Return one pass of a layer, with its shared experts' kernels moved to the all-to-alls."""
    result = [
        replace(item, items=overlap_shared_experts(item.items))
        if isinstance(item, Repeat)  # recomputation
        else item
        for item in items
    ]
    for name, operators in _OPERATORS_BY_MESSAGE.items():
        messages = [item for item in items if isinstance(item, Message) and item.name == name]
        kernels = tuple(
            item
            for item in items
            if isinstance(item, KernelWork) and item.name.startswith(operators)
        )
        if messages and kernels:
            # Of DeepEP's two messages, the one between nodes is the slower.
            message = max(messages, key=lambda message: message.axis == "expert-across")
            result[result.index(message)] = OverlappedMessage(message, kernels)
            result = [item for item in result if item not in kernels]
    return tuple(result)
