"""The sizes of dtypes, and what each low precision stores.

FP8 training keeps weights, activations and messages in bf16. In the blocks, both operands of each
weight GEMM are cast at every use, each with a newly computed scale. The head, attention and all
other operators run in bf16. This is torchao's float8 training with dynamic tensorwise scaling (from
memory). Transformer Engine knows its scales in advance, and `rehearsal.models.operators` models its
casts. FP8 GEMMs are assumed to reach the same fraction of peak as other GEMMs.

Fixed point (Gupta et al., arXiv:1502.02551) uses one word size for everything, including optimizer
state. It needs no master copy, because stochastic rounding preserves small updates on average. Each
rounded GEMM or update result takes one random number. These cost no time here: the authors'
prototype draws them from shift registers next to the multipliers (from memory). The position of the
binary point does not affect the time.
"""

from __future__ import annotations

from rehearsal.simulator.planning.precision.low_precision import LOW_PRECISION_FORMATS
from rehearsal.units import Bytes

GRAD_NORM_BYTES: Bytes = 4
"""The all-reduce of the gradient norm carries one fp32 value."""

_DTYPE_BYTES: dict[str, int] = {
    "fp32": 4,
    "tf32": 4,
    "fp16": 2,
    "bf16": 2,
    **dict.fromkeys(LOW_PRECISION_FORMATS, 2),
    "fixed16": 2,
    "fixed8": 1,
}


def get_dtype_bytes(precision: str) -> int:
    """Return the bytes of one weight or activation, in memory and in messages."""
    return _DTYPE_BYTES[precision]


def dispatch_dtype_bytes(precision: str) -> Bytes | None:
    """Return the bytes per element in MoE token dispatch, or None if it is not in fp8.

    In fp8, each 128 elements share a four-byte scale.

    >>> dispatch_dtype_bytes("fp8")
    1.03125
    """
    return LOW_PRECISION_FORMATS["fp8-block"].bytes_per_element if precision == "fp8" else None


def is_mixed_precision(precision: str) -> bool:
    """Return whether weights of this precision have fp32 master copies."""
    return _DTYPE_BYTES[precision] < 4 and not precision.startswith("fixed")
