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

from typing import NamedTuple

from rehearsal.models.hf_implementation import ActivationKernels, NormKind
from rehearsal.models.transformer_shape import Kernels


class ElementwiseCost(NamedTuple):
    """The bytes per element of an elementwise operation, for a 16-bit dtype.

    Fields:
        launches: Kernels in forward and in backward.
        temporary_bytes: Allocated only during backward.
    """

    forward_bytes: float
    backward_bytes: float
    saved_bytes: float
    launches: tuple[int, int]
    temporary_bytes: float = 0.0

    def followed_by(self, other: ElementwiseCost) -> ElementwiseCost:
        """Return the cost of this operation followed by `other`."""
        return ElementwiseCost(
            self.forward_bytes + other.forward_bytes,
            self.backward_bytes + other.backward_bytes,
            self.saved_bytes + other.saved_bytes,
            (self.launches[0] + other.launches[0], self.launches[1] + other.launches[1]),
            max(self.temporary_bytes, other.temporary_bytes),
        )


ZERO_COST = ElementwiseCost(0.0, 0.0, 0.0, (0, 0))

_UNFUSED_BACKENDS: tuple[Kernels, ...] = (
    "eager",
    "fused-norm",
    "huggingface",
    "huggingface-autocast",
)
"""Backends with one kernel per PyTorch operator, except possibly for the norm."""

# Forward reads and writes once. Backward reads the input and gradient and writes once, then reads
# both again for the weight gradient.
_FUSED_NORM = ElementwiseCost(4.0, 10.0, 2.0, (1, 2))
# Upcast (6), square (8), mean (4), scale by rsqrt (8), apply the weight (8), downcast (6). Backward
# reverses each step with both operands, and reduces the weight gradient.
_RMS_UNFUSED = ElementwiseCost(40.0, 84.0, 12.0, (8, 14))

# Hugging Face downcasts (6) before it applies the weight (4). It saves the input in fp32 and the
# normalised input in 16 bits.
_RMS_HUGGING_FACE = ElementwiseCost(36.0, 92.0, 6.0, (8, 16))

# An fp32 residual stream needs no upcast, but all traffic is in fp32 until the cast for the next
# GEMM. The input and the output are saved.
_RMS_AUTOCAST = ElementwiseCost(38.0, 80.0, 8.0, (7, 13))

INPUT_CAST = ElementwiseCost(6.0, 6.0, 2.0, (1, 1))
"""Autocast caches only the casts of weights: each Linear casts and saves its input."""

RMS_NORM: dict[Kernels, ElementwiseCost] = {
    "library": _FUSED_NORM,
    "engine": _FUSED_NORM,
    "compiled": _FUSED_NORM,
    "xla": _FUSED_NORM,
    "eager": _RMS_UNFUSED,
    "fused-norm": _FUSED_NORM,  # torch.nn.RMSNorm since 2025
    "huggingface": _RMS_HUGGING_FACE,
    "huggingface-autocast": _RMS_AUTOCAST,
}

# Under autocast, LayerNorm reads and writes fp32 (8), followed by a cast for the GEMM (6). Backward
# casts back (6) and reads both operands in fp32 (20).
LAYER_NORM: dict[Kernels, ElementwiseCost] = {
    **dict.fromkeys(RMS_NORM, _FUSED_NORM),
    "huggingface-autocast": ElementwiseCost(14.0, 26.0, 4.0, (2, 3)),
}

# Forward reads both branches and writes once. Backward reads both and the gradient, and writes
# twice. An unfused silu adds a read and a write to each pass.
GATE: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(6.0, 10.0, 4.0, (2, 4)),
    "engine": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)),
    "compiled": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)),
    "xla": ElementwiseCost(6.0, 10.0, 4.0, (1, 1)),
    **dict.fromkeys(_UNFUSED_BACKENDS, ElementwiseCost(10.0, 18.0, 6.0, (2, 4))),
}

# Forward and backward each add two tensors. Fusion with the following norm saves reading the sum,
# and the norm's gradient, again.
RESIDUAL: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(6.0, 6.0, 0.0, (1, 1)),
    "engine": ElementwiseCost(6.0, 6.0, 0.0, (1, 1)),
    "compiled": ElementwiseCost(4.0, 2.0, 0.0, (1, 1)),
    "xla": ElementwiseCost(4.0, 2.0, 0.0, (1, 1)),
    **dict.fromkeys(_UNFUSED_BACKENDS, ElementwiseCost(6.0, 6.0, 0.0, (1, 1))),
    "huggingface-autocast": ElementwiseCost(10.0, 10.0, 0.0, (1, 1)),
}

# library: upcast (6), max (4), subtract (8), exp (8), sum (4), divide (8) and ten small kernels.
# Backward scales (8) and downcasts (6). The fp32 probabilities are saved. eager: upcast (6) and a
# three-pass log-softmax (12), which is saved (4). Backward zeroes (4), reads both twice and writes
# (16), and downcasts (6); it holds two fp32 gradients (8). compiled: as eager, because torchtitan
# did not compile the loss in 2024. engine: one pass for the sums and one that writes the gradient
# in place. xla: three reductions over the logits, and a separate gradient. Runs that fit in memory
# (maxtext-llama-h100) show that it saves no fp32 tensor.
LOSS: dict[Kernels, ElementwiseCost] = {
    "library": ElementwiseCost(38.0, 14.0, 4.0, (16, 6)),
    "engine": ElementwiseCost(6.0, 0.0, 2.0, (4, 0)),
    "compiled": ElementwiseCost(18.0, 26.0, 4.0, (6, 6), 8.0),
    "xla": ElementwiseCost(6.0, 4.0, 2.0, (3, 1)),
    **dict.fromkeys(_UNFUSED_BACKENDS, ElementwiseCost(18.0, 26.0, 4.0, (6, 6), 8.0)),
}

TRANSFORMERS_NORM: dict[NormKind, ElementwiseCost] = {
    "native": _FUSED_NORM,
    "rms": _RMS_HUGGING_FACE,
    # Saves the input and the normalised input, both in fp32.
    "rms-fp32-gain": ElementwiseCost(40.0, 104.0, 8.0, (9, 17)),
    # Subtracts the mean twice, and saves both differences and the normalised input.
    "layer-fp32": ElementwiseCost(60.0, 144.0, 12.0, (12, 24)),
}
"""Costs of the norms in transformers, for a 16-bit input."""

ACTIVATION: dict[ActivationKernels, ElementwiseCost] = {
    "native": ElementwiseCost(4.0, 6.0, 2.0, (1, 1)),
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
}
# Autocast runs the `pow` of `gelu_new` in fp32, and with it all that follows.
AUTOCAST_ACTIVATION = ACTIVATION | {"gelu_new": ElementwiseCost(70.0, 110.0, 14.0, (10, 14))}
GATING = ElementwiseCost(6.0, 12.0, 4.0, (1, 2))
"""The product of an activation and the up projection, which saves both."""

# q * cos + rotate_half(q) * sin, for queries and for keys. The backward of each slice
# fills a tensor with zeros and copies into it.
TRANSFORMERS_ROPE = ElementwiseCost(20.0, 32.0, 0.0, (10, 16))
ROPE_CONCATENATION = ElementwiseCost(0.0, 8.0, 0.0, (2, 6))

# Per attention score or logit: divide, tanh and multiply. The tanh is saved.
SOFTCAP = ElementwiseCost(12.0, 14.0, 2.0, (3, 3))
# Per attention score: append the sinks, subtract the row maximum, drop the sinks.
SINKS = ElementwiseCost(11.0, 23.0, 0.0, (4, 10), 4.0)

# Per element of a routed token. The dispatch sorts and gathers. The combine applies the routing
# weights, unsorts and sums, and saves the rows before and after weighting.
TRANSFORMERS_DISPATCH = ElementwiseCost(4.0, 6.0, 0.0, (4, 4))
TRANSFORMERS_COMBINE = ElementwiseCost(11.0, 12.0, 4.0, (4, 5))

UNFUSED_ROPE_BYTES: float = 20.0
"""Per query or key element: upcast (6), complex multiplication (8), downcast (6)."""
FUSED_ROPE_BYTES: float = 4.0
"""A fused RoPE kernel reads and writes each element once."""
