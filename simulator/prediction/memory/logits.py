"""Memory that the loss needs during its backward pass, besides what it saved.

torch's `cross_entropy` saves the log-softmax in fp32. Its backward then holds two more
fp32 tensors: the gradients of the log-softmax and of the logits. Megatron-LM's
vocabulary-parallel loss overwrites a single copy.

torch's loss needs the whole vocabulary. Without DTensor's `loss_parallel`, every tensor
rank all-gathers the logits and computes the same loss.

Limits: that all-gather and the repeated loss are not in the step time.

Source: torch 2.13 and transformers 5.27 on fake tensors; the two buffers of the gather,
Megatron-LM's `_gather_along_last_dim`, from memory.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.functions import Loss
from rehearsal.models.model import Layer
from rehearsal.models.operators import Elementwise, Linear
from rehearsal.models.work import Share
from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Bytes

_FP32 = 4.0
_TORCH_KERNELS = {"eager", "fused-norm", "huggingface", "huggingface-autocast"}


class LossSetup(NamedTuple):
    """How a plan runs torch's `cross_entropy`. Fused losses ignore it.

    Fields:
        is_gathered: whether every tensor rank has the logits of the whole vocabulary.
        is_upcast: whether the logits are cast to fp32 first.
    """

    is_gathered: bool = False
    is_upcast: bool = True


class Logits(NamedTuple):
    """Corrections to what a head's operators need by themselves [B each].

    Fields:
        saved: more than the loss operator saves.
        temporaries: live while the loss's backward runs.
        freed: all-gather buffers, which are too small for the allocator to reuse.
        other_chunks: gradients of the logits that a chunked loss does not hold.
    """

    saved: Bytes = 0.0
    temporaries: Bytes = 0.0
    freed: Bytes = 0.0
    other_chunks: Bytes = 0.0


def loss_setup(plan: Plan) -> LossSetup:
    """The setup that a plan states, or that follows from its kernels and precision."""
    training, kernels = plan.training, plan.model.kernels
    is_torch = training.framework == "torch"
    is_parallel = training.loss_parallel
    if is_parallel is None:
        is_parallel = bool(is_torch or training.library or kernels not in _TORCH_KERNELS)
    # Autocast and transformers' causal models upcast; a plain 16-bit script does not.
    shape = plan.build_model().shape
    code = shape.transformers_code if shape else None
    is_plain = is_torch and not training.master_weights
    is_upcast = code.upcasts_logits if code else not is_plain
    return LossSetup(not is_parallel, is_upcast or training.autocast)


def logits_memory(layer: Layer, share: Share, copies: float, setup: LossSetup) -> Logits:
    """What the loss of a layer adds on one device; nothing if it has none.

    Args:
        layer: whose last operator may be a loss.
        share: of the device.
        copies: of the logits in fp32 that are live at once, at least [1].
        setup: of the plan.
    """
    loss = layer.operators[-1]
    if not isinstance(loss, Elementwise) or not isinstance(loss.function, Loss):
        return Logits()
    products = (op for op in reversed(layer.operators) if isinstance(op, Linear))
    linear = next(products, None)
    if linear is None:  # images, as of U-Net, which have no logits of words
        return Logits()
    logits = share.samples * linear.rows * linear.columns / share.tensor
    chunk = logits / loss.function.chunks
    scale, freed = 1.0, 0.0
    if loss.temporary_bytes:
        scale = 1.0 if setup.is_upcast else share.element / _FP32
        if setup.is_gathered:
            scale = scale * share.tensor
            freed = 2 * share.element * chunk * share.tensor * (share.tensor > 1)
    stated = _FP32 * (copies - 1) * logits
    return Logits(
        saved=(scale - 1) * loss.saved_bytes(share),
        temporaries=maximum(scale * loss.temporaries(share), stated),
        freed=freed,
        other_chunks=share.element * (logits - chunk),
    )
