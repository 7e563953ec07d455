"""Bytes that element-wise work moves, by whose kernels do it.

An operation is one kernel or several. A training library such as Megatron-LM writes a
kernel for each operation of a transformer; PyTorch by itself has one for each of its
own operations, through fp32 where an operation says so; torch.compile joins neighbours,
and XLA those through complex numbers, too; Transformer Engine joins more, and its loss
overwrites the logits with their gradient.

Counted from the sources of torch.nn.functional.rms_norm and cross_entropy, torchtitan's
rotary embedding, and Transformer Engine's cross-entropy, all from memory: reads and
writes of every operation at its own width. The tables for transformers are recorded
from its modules on fake tensors (transformers 5.27, torch 2.13).

Limits: what torch.compile joins depends on its version; complex numbers, in which
torchtitan rotates, it leaves to PyTorch.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.modeling import ActivationKernels, Norm
from rehearsal.models.transformer_shape import Kernels


class Moved(NamedTuple):
    """Per element, at two bytes an element.

    Fields:
        forward, backward: bytes read and written [B].
        kept: from forward to backward [B].
        launches: kernels forward and backward [1].
        temporary: live during the backward, besides what is kept [B].
    """

    forward: float
    backward: float
    kept: float
    launches: tuple[int, int]
    temporary: float = 0.0

    def then(self, other: Moved) -> Moved:
        """This operation followed by another."""
        return Moved(
            self.forward + other.forward,
            self.backward + other.backward,
            self.kept + other.kept,
            (self.launches[0] + other.launches[0], self.launches[1] + other.launches[1]),
            max(self.temporary, other.temporary),
        )


NOTHING = Moved(0.0, 0.0, 0.0, (0, 0))

_APART: tuple[Kernels, ...] = ("eager", "fused-norm", "huggingface", "huggingface-autocast")
"""One kernel for each operation of PyTorch, but perhaps for the norm."""

# Reads and writes once; backward reads input and gradient and writes one, then reads
# both again for the gains.
_NORM = Moved(4.0, 10.0, 2.0, (1, 2))
# To fp32 (6), square (8), mean (4), times its root (8), times gains (8), back (6). In
# reverse each of those with both its operands, and the sums for the gains.
_RMS_APART = Moved(40.0, 84.0, 12.0, (8, 14))

# Hugging Face's goes back before the gains (6, and 4 for these), and keeps what it
# normalised in fp32 and the result at two bytes.
_RMS_HUGGING_FACE = Moved(36.0, 92.0, 6.0, (8, 16))

# With residuals in fp32 nothing has to be cast, but all is read and written at four
# bytes, up to the copy that a product takes. It keeps its input and its result.
_RMS_AUTOCAST = Moved(38.0, 80.0, 8.0, (7, 13))

INPUT_CAST = Moved(6.0, 6.0, 2.0, (1, 1))
"""Autocast caches only the casts of weights: each Linear casts and saves its input."""

RMS_NORM: dict[Kernels, Moved] = {
    "library": _NORM,
    "engine": _NORM,
    "compiled": _NORM,
    "xla": _NORM,
    "eager": _RMS_APART,
    "fused-norm": _NORM,  # torch.nn.RMSNorm since 2025
    "huggingface": _RMS_HUGGING_FACE,
    "huggingface-autocast": _RMS_AUTOCAST,
}

# A layer norm that torch.autocast has in fp32: reads and writes (8), and a copy
# for the product (6); back that again (6), and both operands at four bytes (20).
LAYER_NORM: dict[Kernels, Moved] = {
    **dict.fromkeys(RMS_NORM, _NORM),
    "huggingface-autocast": Moved(14.0, 26.0, 4.0, (2, 3)),
}

# Reads both branches and writes one; backward reads both and the gradient and writes
# two. Apart, silu reads and writes once more each way.
GATE: dict[Kernels, Moved] = {
    "library": Moved(6.0, 10.0, 4.0, (2, 4)),
    "engine": Moved(6.0, 10.0, 4.0, (1, 1)),
    "compiled": Moved(6.0, 10.0, 4.0, (1, 1)),
    "xla": Moved(6.0, 10.0, 4.0, (1, 1)),
    **dict.fromkeys(_APART, Moved(10.0, 18.0, 6.0, (2, 4))),
}

# Reads two and writes one; backward adds the gradients of two branches. Joined with the
# norm after it, the sum is not read again, nor is the norm's gradient.
RESIDUAL: dict[Kernels, Moved] = {
    "library": Moved(6.0, 6.0, 0.0, (1, 1)),
    "engine": Moved(6.0, 6.0, 0.0, (1, 1)),
    "compiled": Moved(4.0, 2.0, 0.0, (1, 1)),
    "xla": Moved(4.0, 2.0, 0.0, (1, 1)),
    **dict.fromkeys(_APART, Moved(6.0, 6.0, 0.0, (1, 1))),
    "huggingface-autocast": Moved(10.0, 10.0, 0.0, (1, 1)),
}

# Library: to fp32 (6), maximum (4), subtract it (8), exponentials (8), their sum (4),
# divide (8), and ten kernels over single columns; backward scales (8) and goes back to
# two bytes (6); the fp32 probabilities are kept. Eager: to fp32 (6), logarithm of the
# softmax in three passes (12); backward clears (4), reads both twice and writes (16),
# and goes back (6). The logarithms (4) are kept; backward has their gradient (4) and
# that of the logits in fp32 (4). torch.compile is not asked to join it, as in
# torchtitan of 2024.
# Engine, or fused: a pass for the sums and one that writes the gradient in their place.
# XLA: three sums that read the logits, and their gradient beside them; that it keeps no
# fp32 numbers follows from runs that fit (maxtext-llama-h100).
LOSS: dict[Kernels, Moved] = {
    "library": Moved(38.0, 14.0, 4.0, (16, 6)),
    "engine": Moved(6.0, 0.0, 2.0, (4, 0)),
    "compiled": Moved(18.0, 26.0, 4.0, (6, 6), 8.0),
    "xla": Moved(6.0, 4.0, 2.0, (3, 1)),
    **dict.fromkeys(_APART, Moved(18.0, 26.0, 4.0, (6, 6), 8.0)),
}

TRANSFORMERS_NORM: dict[Norm, Moved] = {
    "native": _NORM,
    "rms": _RMS_HUGGING_FACE,
    # Saves the input and the normalised input, both in fp32.
    "rms-fp32-gain": Moved(40.0, 104.0, 8.0, (9, 17)),
    # Subtracts the mean twice, and saves both differences and the normalised input.
    "layer-fp32": Moved(60.0, 144.0, 12.0, (12, 24)),
}
"""Of a 16-bit input."""

ACTIVATION: dict[ActivationKernels, Moved] = {
    "native": Moved(4.0, 6.0, 2.0, (1, 1)),
    # Saves its output, which the next GEMM then does not have to.
    "relu": Moved(4.0, 6.0, 2.0, (1, 1)),
    "relu2": Moved(8.0, 20.0, 2.0, (2, 4), 6.0),
    # The tanh approximation in Python. It saves x, x / 2, the tanh and 1 + tanh.
    "gelu_new": Moved(36.0, 56.0, 8.0, (8, 11)),
    "gelu_fast": Moved(42.0, 70.0, 14.0, (9, 13)),
    "quick_gelu": Moved(14.0, 28.0, 4.0, (3, 5)),
    # The same formula with a hand-written backward, which saves only x.
    "bloom": Moved(42.0, 88.0, 2.0, (9, 18)),
    # A clamped SwiGLU, and the gathering and adding of each expert's biases.
    "gpt-oss": Moved(50.0, 85.0, 8.0, (10, 19)),
}
# Autocast runs the `pow` of `gelu_new` in fp32, and with it all that follows.
AUTOCAST_ACTIVATION = ACTIVATION | {"gelu_new": Moved(70.0, 110.0, 14.0, (10, 14))}
GATING = Moved(6.0, 12.0, 4.0, (1, 2))
"""The product of an activation and the up projection, which saves both."""

# q * cos + rotate_half(q) * sin, for queries and for keys. The backward of each slice
# fills a tensor with zeros and copies into it.
TRANSFORMERS_ROPE = Moved(20.0, 32.0, 0.0, (10, 16))
ROPE_CONCATENATION = Moved(0.0, 8.0, 0.0, (2, 6))

# Per attention score or logit: divide, tanh and multiply. The tanh is saved.
SOFTCAP = Moved(12.0, 14.0, 2.0, (3, 3))
# Per attention score: append the sinks, subtract the row maximum, drop the sinks.
SINKS = Moved(11.0, 23.0, 0.0, (4, 10), 4.0)

# Per element of a routed token. The dispatch sorts and gathers. The combine weighs,
# restores the order and sums, and saves the rows before and after the weighing.
TRANSFORMERS_DISPATCH = Moved(4.0, 6.0, 0.0, (4, 4))
TRANSFORMERS_COMBINE = Moved(11.0, 12.0, 4.0, (4, 5))

ROTATION_APART: float = 20.0
"""To fp32 (6), times a complex number (8), back (6), an element of query or key."""
ROTATION: float = 4.0
"""In one kernel: reads and writes once."""
