"""The memory traffic of elementwise operations, by kernel backend.

Megatron-LM has one kernel per transformer operation. Eager PyTorch has one per ATen operator, in
fp32 where the operator requires it. torch.compile fuses neighbouring operators, and XLA also those
on complex numbers. Transformer Engine fuses more, and its loss overwrites the logits with their
gradient.

Source: the reads and writes of torch.nn.functional.rms_norm and cross_entropy, torchtitan's rotary
embedding and Transformer Engine's cross-entropy, all counted from memory. The Hugging Face tables
were recorded on fake tensors (transformers 5.27, torch 2.13).

Limits: what torch.compile fuses depends on its version. It does not fuse the complex arithmetic of
torchtitan's RoPE.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from rehearsal.models.elementwise.memory_passes import (
    MemoryPass,
    MemoryPasses,
    build_passes,
    scale_passes,
)
from rehearsal.models.operators import Elementwise
from rehearsal.models.transformer_layers.hf_implementation import ActivationKernels, NormKind
from rehearsal.models.transformer_layers.transformer_shape import UNFUSED_BACKENDS, Kernels


class ElementwiseCost(NamedTuple):
    """The bytes per element of an elementwise operation, for a 16-bit dtype.

    Fields:
        launches: Kernels in forward and in backward.
        temporary_bytes: Allocated only during backward.
        forward_passes, backward_passes: The kernels among those bytes that do not stream.
        wgrad_saved_bytes: The part of `saved_bytes` that only a norm's weight gradient needs.
        twice_saved_bytes: The part that two kernels save, as `pow` and `mul` do a norm's input.
        forward_temporary_bytes: Allocated only during forward.
    """

    forward_bytes: float
    backward_bytes: float
    saved_bytes: float
    launches: tuple[int, int]
    temporary_bytes: float = 0.0
    forward_passes: MemoryPasses = ()
    backward_passes: MemoryPasses = ()
    wgrad_saved_bytes: float = 0.0
    twice_saved_bytes: float = 0.0
    forward_temporary_bytes: float = 0.0

    def passes(self, elements: float) -> tuple[MemoryPasses, MemoryPasses]:
        """Return the forward and the backward passes over `elements`."""
        return (
            scale_passes(self.forward_passes, elements),
            scale_passes(self.backward_passes, elements),
        )

    def to_operator(self, name: str, elements: int, **fields: Any) -> Elementwise:
        """Build an operator with this cost for each of `elements` per sample.

        Args:
            fields: Further fields of `Elementwise`, such as `split`.
        """
        return Elementwise(
            name,
            forward_bytes=self.forward_bytes * elements,
            backward_bytes=self.backward_bytes * elements,
            activation_bytes=self.saved_bytes * elements,
            temporary_bytes=self.temporary_bytes * elements,
            wgrad_activation_bytes=self.wgrad_saved_bytes * elements,
            twice_saved_bytes=self.twice_saved_bytes * elements,
            forward_temporary_bytes=self.forward_temporary_bytes * elements,
            launches=self.launches,
            passes=self.passes(elements),
            **fields,
        )

    def as_fused(self) -> ElementwiseCost:
        """Return this cost with one fused kernel in each direction."""
        return self._replace(
            forward_passes=build_passes("fused", self.forward_bytes),
            backward_passes=build_passes("fused", self.backward_bytes),
        )

    def followed_by(self, other: ElementwiseCost) -> ElementwiseCost:
        """Return the cost of this operation followed by `other`."""
        return ElementwiseCost(
            self.forward_bytes + other.forward_bytes,
            self.backward_bytes + other.backward_bytes,
            self.saved_bytes + other.saved_bytes,
            (self.launches[0] + other.launches[0], self.launches[1] + other.launches[1]),
            max(self.temporary_bytes, other.temporary_bytes),
            self.forward_passes + other.forward_passes,
            self.backward_passes + other.backward_passes,
            self.wgrad_saved_bytes + other.wgrad_saved_bytes,
            self.twice_saved_bytes + other.twice_saved_bytes,
            max(self.forward_temporary_bytes, other.forward_temporary_bytes),
        )


def _strided(*bytes_per_element: float) -> MemoryPasses:
    return build_passes("strided", *bytes_per_element)


def _reductions(*bytes_per_element: float) -> MemoryPasses:
    return build_passes("reduction", *bytes_per_element)


ZERO_COST = ElementwiseCost(0.0, 0.0, 0.0, (0, 0))


# Forward reads and writes once. Backward reads the input and gradient and writes once, then reads
# both again for the weight gradient.
_FUSED_NORM = ElementwiseCost(
    4.0,
    10.0,
    2.0,
    (1, 2),
    forward_passes=build_passes("fused", 4),
    backward_passes=build_passes("norm-backward", 10),
)
# Transformer Engine and cuDNN sum the weight gradient in the pass that writes the input gradient.
_ENGINE_NORM = ElementwiseCost(4.0, 6.0, 2.0, (1, 2)).as_fused()
_TORCH_RMS_NORM = _FUSED_NORM._replace(forward_passes=_reductions(4))
_TORCH_LAYER_NORM = _FUSED_NORM._replace(forward_passes=build_passes("layer-norm", 4))
# Upcast (6), square (8), mean (4), scale by rsqrt (8), apply the weight (8), downcast (6). Backward
# reverses each step with both operands, and reduces the weight gradient. It saves the input and the
# normalised input, both in fp32.
_RMS_UNFUSED = ElementwiseCost(
    40.0,
    84.0,
    8.0,
    (8, 14),
    forward_passes=_strided(6, 8, 8) + _reductions(4),
    backward_passes=_strided(6, 8, 8, 4) + _reductions(4),
)

_RMS_TEMPORARY_BYTES = 14.0
"""Backward holds five fp32 tensors in `x.pow(2).mean()`; 6 of their bytes are counted anyway."""

# Hugging Face downcasts (6) before it applies the weight (4). It saves the input in fp32 and the
# normalised input in 16 bits.
_RMS_HUGGING_FACE = ElementwiseCost(
    36.0,
    92.0,
    6.0,
    (8, 16),
    _RMS_TEMPORARY_BYTES,
    forward_passes=_strided(6, 8, 4) + _reductions(4),
    backward_passes=_strided(4, 6, 8, 4) + _reductions(4),
    wgrad_saved_bytes=2.0,
    twice_saved_bytes=4.0,
)

# An fp32 residual stream needs no upcast, but all traffic is in fp32 until the cast for the next
# GEMM. The input and the output are saved.
_RMS_AUTOCAST = ElementwiseCost(
    38.0,
    80.0,
    8.0,
    (7, 13),
    _RMS_TEMPORARY_BYTES,
    forward_passes=_strided(8, 8) + _reductions(4),
    backward_passes=_RMS_UNFUSED.backward_passes,
    wgrad_saved_bytes=4.0,
    twice_saved_bytes=4.0,
)

INPUT_CAST = ElementwiseCost(6.0, 6.0, 2.0, (1, 1), backward_passes=_strided(6))
"""Autocast caches only the casts of weights: each Linear casts and saves its input."""

RMS_NORM: dict[Kernels, ElementwiseCost] = {
    "library": _FUSED_NORM,
    "engine": _ENGINE_NORM,
    "compiled": _FUSED_NORM,
    "xla": _FUSED_NORM,
    "eager": _RMS_UNFUSED,
    "fused-norm": _TORCH_RMS_NORM,  # torch.nn.RMSNorm since 2025
    "huggingface": _RMS_HUGGING_FACE,
    "huggingface-autocast": _RMS_AUTOCAST,
}
LIGER_NORM = _FUSED_NORM

# Under autocast, LayerNorm reads and writes fp32 (8), followed by a cast for the GEMM (6). Backward
# casts back (6) and reads both operands in fp32 (20).
LAYER_NORM: dict[Kernels, ElementwiseCost] = {
    **RMS_NORM,
    **dict.fromkeys(UNFUSED_BACKENDS, _TORCH_LAYER_NORM),
    "huggingface-autocast": ElementwiseCost(
        14.0,
        26.0,
        4.0,
        (2, 3),
        forward_passes=build_passes("layer-norm", 8),
        backward_passes=_strided(6) + build_passes("norm-backward", 20),
    ),
}

_ACTIVATION_PASS = build_passes("activation", 4)
# Forward reads both branches and writes once. Backward reads both and the gradient, and writes
# twice. An unfused silu adds a read and a write to each pass.
GATE: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(6.0, 10.0, 4.0, (2, 4)).as_fused(),
    "engine": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)).as_fused(),
    "compiled": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)).as_fused(),
    "xla": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)).as_fused(),
    **dict.fromkeys(
        UNFUSED_BACKENDS, ElementwiseCost(10.0, 18.0, 6.0, (2, 4), 0.0, _ACTIVATION_PASS)
    ),
}


def gate_on_halves(cost: ElementwiseCost) -> ElementwiseCost:
    """Return an unfused gate's cost if one GEMM wrote gate and up, which are then strided views."""
    return cost._replace(forward_passes=_strided(4, 6), backward_passes=_strided(6, 6))


# Forward and backward each add two tensors. Fusion with the following norm saves reading the sum,
# and the norm's gradient, again.
RESIDUAL: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(6.0, 6.0, 0.0, (1, 1)),
    "engine": ElementwiseCost(6.0, 6.0, 0.0, (1, 1)),
    "compiled": ElementwiseCost(4.0, 2.0, 0.0, (1, 1)),
    "xla": ElementwiseCost(4.0, 2.0, 0.0, (1, 1)),
    **dict.fromkeys(UNFUSED_BACKENDS, ElementwiseCost(6.0, 6.0, 0.0, (1, 1))),
    "huggingface-autocast": ElementwiseCost(10.0, 10.0, 0.0, (1, 1), forward_passes=_strided(10)),
}

# a * residual + b * output, with fp32 weights: two products (6 each), their sum (12) and a downcast
# (6). Backward upcasts (6); for each product it computes and casts the input's gradient (14), and
# computes and sums the weight's (14). Only the weights' gradients need the two saved inputs.
GATED_RESIDUAL = ElementwiseCost(30.0, 62.0, 4.0, (12, 22), wgrad_saved_bytes=4.0)
FUSED_GATED_RESIDUAL = ElementwiseCost(6.0, 10.0, 4.0, (1, 2), wgrad_saved_bytes=4.0).as_fused()

_FUSED_LOSS_PASSES = build_passes("fused-loss", 2), build_passes("fused-loss", 4)
# library: upcast (6), max (4), subtract (8), exp (8), sum (4), divide (8) and ten small kernels.
# Backward scales (8) and downcasts (6). The fp32 probabilities are saved. eager: upcast (6) and a
# log-softmax that reads three times (16) and is saved (4). Backward zeroes (4), reads both twice
# and writes (16), and downcasts (6); it holds two fp32 gradients (8). compiled: one pass for the
# sums, and one that writes the gradient over the saved logits, as in the traces of
# KellerJordan/modded-nanogpt @80d68aff. engine: the same, both in forward. xla: three reductions
# over the logits, and a separate gradient. Runs that fit in memory (maxtext-llama-h100) show that
# it saves no fp32 tensor.
LOSS: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(
        38.0,
        14.0,
        4.0,
        (16, 6),
        forward_passes=_strided(6, 8, 8) + _reductions(4, 4),
        backward_passes=_strided(8),
    ),
    "engine": ElementwiseCost(
        6.0, 0.0, 2.0, (4, 0), forward_passes=build_passes("fused-loss", 2, 4)
    ),
    "compiled": ElementwiseCost(2.0, 4.0, 2.0, (2, 1), 0.0, *_FUSED_LOSS_PASSES),
    "xla": ElementwiseCost(6.0, 4.0, 2.0, (3, 1), 0.0, *_FUSED_LOSS_PASSES),
    **dict.fromkeys(
        UNFUSED_BACKENDS, ElementwiseCost(22.0, 26.0, 4.0, (6, 6), 8.0, forward_passes=_strided(6))
    ),
}


def without_upcast(loss: ElementwiseCost) -> ElementwiseCost:
    """Return the cost of an unfused loss on 16-bit logits: no casts (6), and half of the rest."""
    forward_bytes = (loss.forward_bytes - 6) / 2
    # In 16 bits, the SMs and not the bandwidth limit torch's log-softmax.
    passes = scale_passes(loss.forward_passes[1:], 1.0, 1 / 2)
    return ElementwiseCost(
        forward_bytes,
        (loss.backward_bytes - 6) / 2,
        loss.saved_bytes / 2,
        (loss.launches[0] - 1, loss.launches[1] - 1),
        loss.temporary_bytes / 2,
        passes or build_passes("softmax", forward_bytes),
        scale_passes(loss.backward_passes, 1.0, 1 / 2),
    )


TRANSFORMERS_NORM: dict[NormKind, ElementwiseCost] = {
    "native": _TORCH_LAYER_NORM,
    # As under autocast, with one more cast (6) in each direction.
    "native-fp32": LAYER_NORM["huggingface-autocast"].followed_by(
        INPUT_CAST._replace(saved_bytes=0.0)
    ),
    "rms": _RMS_HUGGING_FACE,
    # Without the product with the weight (4), its two gradients (4, 6) and their reduction (2).
    "rms-no-gain": ElementwiseCost(
        32.0,
        80.0,
        4.0,
        (7, 13),
        _RMS_TEMPORARY_BYTES,
        forward_passes=_strided(6, 8) + _reductions(4),
        backward_passes=_strided(6, 8, 4) + _reductions(4),
        twice_saved_bytes=4.0,
    ),
    # Saves the input and the normalised input, both in fp32.
    "rms-fp32-gain": ElementwiseCost(
        40.0,
        104.0,
        8.0,
        (9, 17),
        _RMS_TEMPORARY_BYTES,
        _RMS_UNFUSED.forward_passes,
        _RMS_UNFUSED.backward_passes,
        wgrad_saved_bytes=4.0,
        twice_saved_bytes=4.0,
    ),
    # Subtracts the mean twice, and saves both differences and the normalised input.
    "layer-fp32": ElementwiseCost(
        60.0,
        144.0,
        12.0,
        (12, 24),
        forward_passes=_strided(6, 8, 8, 8, 8) + _reductions(4, 4),
        backward_passes=_strided(6, 8, 8, 4, 4) + _reductions(4, 4, 4),
        wgrad_saved_bytes=4.0,
    ),
}
"""Costs of the norms in transformers, for a 16-bit input."""

ACTIVATION: dict[ActivationKernels, ElementwiseCost] = {
    "native": ElementwiseCost(4.0, 6.0, 2.0, (1, 1), forward_passes=_ACTIVATION_PASS),
    # Saves its output, which the next GEMM then does not have to.
    "relu": ElementwiseCost(4.0, 6.0, 2.0, (1, 1)),
    "relu2": ElementwiseCost(8.0, 20.0, 2.0, (2, 4), 6.0),
    # The tanh approximation in Python. It saves x, x / 2, the tanh and 1 + tanh.
    "gelu_new": ElementwiseCost(36.0, 56.0, 8.0, (8, 11)),
    "gelu_fast": ElementwiseCost(42.0, 70.0, 14.0, (9, 13)),
    "quick_gelu": ElementwiseCost(14.0, 28.0, 4.0, (3, 5)),
    # The same formula with a hand-written backward, which saves only x.
    "bloom": ElementwiseCost(42.0, 88.0, 2.0, (9, 18)),
    # A clamped SwiGLU, and the gathering and adding of each expert's biases.
    "gpt-oss": ElementwiseCost(50.0, 85.0, 8.0, (10, 19)),
    # Without the optional `xielu` package. It saves x, a mask and three terms of its two branches.
    "xielu": ElementwiseCost(58.0, 120.0, 9.0, (15, 27)),
    # SiLU after clamping gate and up. A clamp saves its input, and masks its gradient.
    "clamped": ElementwiseCost(12.0, 28.0, 6.0, (3, 7)),
    # What SwiGLU adds to `GATING` if it runs in fp32, with three casts.
    "fp32-gate": ElementwiseCost(32.0, 42.0, 8.0, (4, 4)),
}
# Autocast runs the `pow` of `gelu_new` in fp32, and with it all that follows.
AUTOCAST_ACTIVATION = ACTIVATION | {"gelu_new": ElementwiseCost(70.0, 110.0, 14.0, (10, 14))}
GATING = ElementwiseCost(6.0, 12.0, 4.0, (1, 2))
"""The product of an activation and the up projection, which saves both."""

# q * cos + rotate_half(q) * sin, for queries and for keys. The backward of each slice
# fills a tensor with zeros and copies into it.
_HALF_STRIDED = (MemoryPass("strided", 2.0, elements=0.5),)
TRANSFORMERS_ROPE = ElementwiseCost(
    20.0,
    32.0,
    0.0,
    (10, 16),
    forward_passes=_strided(4, 4, 4, 6) + _HALF_STRIDED,
    backward_passes=_strided(4, 4) + _HALF_STRIDED * 3,
)
ROPE_CONCATENATION = ElementwiseCost(0.0, 8.0, 0.0, (2, 6))
STRIDED_COPY = ElementwiseCost(4.0, 4.0, 0.0, (1, 1), 0.0, _strided(4), _strided(4))
"""A copy into another layout, as by `contiguous`, `cat` or `repeat_interleave`."""

# Per attention score or logit: divide, tanh and multiply. The tanh is saved.
SOFTCAP = ElementwiseCost(12.0, 14.0, 2.0, (3, 3))
# Per attention score: append the sinks, subtract the row maximum, drop the sinks.
SINKS = ElementwiseCost(11.0, 23.0, 0.0, (4, 10), 2.0, _strided(4, 4), _strided(4))
# Per attention score: maximum (2), subtract (4), exp (4) and sum (2). The scores are saved.
LOGSUMEXP = ElementwiseCost(12.0, 18.0, 2.0, (4, 4))

_COMPLEX_ROPE_PASSES = (*_strided(6), MemoryPass("strided", 8.0, elements=0.5))
COMPLEX_ROPE = ElementwiseCost(
    20.0, 20.0, 0.0, (3, 3), 0.0, _COMPLEX_ROPE_PASSES, _COMPLEX_ROPE_PASSES
)
"""Per query or key element: upcast (6), complex multiplication (8), downcast (6)."""
FUSED_ROPE = ElementwiseCost(4.0, 4.0, 0.0, (1, 1)).as_fused()
"""A fused RoPE kernel reads and writes each element once."""
