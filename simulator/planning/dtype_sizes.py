"""Dtype sizes, and the memory and memory traffic of optimizers per parameter.

Mixed precision (Micikevicius et al., arXiv:1710.03740) keeps an fp32 master copy of fp16 or bf16
weights. In bytes per parameter, its optimizer step

    copies the gradient to fp32 (reads 2, writes 4), reads it for the norm (4), scales
    it (8), reads and writes master weight and states (8 each, plus 4 for the
    gradient), copies the weight back (reads 4, writes 2), clears the gradient (2).

FP8 training keeps weights, activations and messages in bf16. In the blocks, both operands of each
weight GEMM are cast at every use, each with a newly computed scale. The head, attention and all
other operators run in bf16. This is torchao's float8 training with dynamic tensorwise scaling (from
memory). Transformer Engine knows its scales in advance, and `rehearsal.models.operators` models its
casts. FP8 GEMMs are assumed to reach the same fraction of peak as other GEMMs.

L-BFGS stores n pairs of steps and gradient differences, the last gradient and the search direction.
In the two-loop recursion, each pair costs two dot products (two vector reads each) and two
additions (two reads and one write each). Further memory passes form the new pair (3 + 2), scale (2)
and save the gradient (2). The update then reads the direction.

Fixed point (Gupta et al., arXiv:1502.02551) uses one word size for everything, including optimizer
state. It needs no master copy, because stochastic rounding preserves small updates on average. Each
rounded GEMM or update result takes one random number. These cost no time here: the authors'
prototype draws them from shift registers next to the multipliers (from memory). The position of the
binary point does not affect the time.

Source: Nocedal and Wright, Numerical Optimization, algorithm 7.4, for L-BFGS; torch's
`optim/lbfgs.py` for its state; both from memory.

Limits: with sharded optimizer state, the all-reduces of L-BFGS dot products are not modelled.
Neither is the line search, whose extra passes count as separate steps.
"""

from __future__ import annotations

from rehearsal.simulator.planning.low_precision import LOW_PRECISION_FORMATS
from rehearsal.topologies.units import Bytes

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
_NUM_OPTIMIZER_STATES: dict[str, int] = {
    "adam": 2,
    "adagrad": 1,
    "momentum": 1,
    "muon": 1,
    "sgd": 0,
}
_COMPACT_STATE_BYTES: dict[str, Bytes] = {
    "adam-bf16": 2 * 2.0,
    "adam-8bit": 2 * (1 + 4 / 256),
    "adafactor": 0.0,
}
"""State bytes per parameter of the optimizers with a compact format.

8-bit Adam stores two one-byte moments, with an fp32 scale per 256 values (bitsandbytes; Dettmers et
al., arXiv:2110.02861). Adafactor stores only row and column sums of squares, which are negligible
(Shazeer and Stern, arXiv:1804.04235). Both are from memory. `adam-bf16` stores both moments in bf16
whatever the weights' dtype, as Megatron-LM's precision-aware optimizer and torchtitan 0.4.0's
`moment_dtype` do.
"""
_EXTRA_MEMORY_PASSES = {"adafactor": 3}
"""Adafactor also sums the squares of the gradient and of the update."""
_LBFGS_PASSES_PER_PAIR = 2 * (2 + 3)
_LBFGS_FIXED_PASSES = 3 + 2 + 2 + 2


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


def num_cast_reads(kernels: str | None) -> int:
    """Return how many times the cast to FP8 reads a GEMM operand from memory.

    Eager kernels read it twice: for its largest magnitude (amax) and for the cast. torch.compile
    computes the amax in the kernel that produces the operand. Transformer Engine and Flax also cast
    there (google/flax, `fp8_ops.py`; the others from memory).
    """
    return {"engine": 0, "xla": 0, "compiled": 1}.get(kernels or "", 2)


def is_mixed_precision(precision: str) -> bool:
    """Return whether weights of this precision have fp32 master copies."""
    return _DTYPE_BYTES[precision] < 4 and not precision.startswith("fixed")


def optimizer_state_bytes(
    optimizer: str, precision: str, history: int = 0, *, has_master: bool = True
) -> Bytes:
    """Return the optimizer state per parameter, including the master weight [B].

    `precision` is the dtype in which parameters are stored, `history` the L-BFGS history size, and
    `has_master` whether low-precision parameters have an fp32 copy.
    """
    has_master_copy = has_master and is_mixed_precision(precision)
    if optimizer in _COMPACT_STATE_BYTES:
        return _COMPACT_STATE_BYTES[optimizer] + 4.0 * has_master_copy
    num_states = 2 * history + 2 if optimizer == "lbfgs" else _NUM_OPTIMIZER_STATES[optimizer]
    if not has_master_copy:
        return float(_DTYPE_BYTES[precision] * num_states)
    return 4.0 * (num_states + 1)


def optimizer_scratch_bytes(optimizer: str) -> Bytes:
    """Return the temporary memory of the optimizer step per parameter [B].

    L-BFGS needs a working vector in addition to the last search direction.
    """
    return 4.0 if optimizer == "lbfgs" else 0.0


def optimizer_bytes_accessed(  # noqa: PLR0913 - two dtypes and three options
    optimizer: str,
    precision: str,
    grad_precision: str,
    history: int = 0,
    *,
    has_master: bool = True,
    is_clipped: bool = True,
) -> Bytes:
    """Return the bytes that an optimizer step reads and writes per parameter.

    Gradients reduced in fp32 need no upcast. `optimizer_state_bytes` describes the other arguments.

    Args:
        is_clipped: False for the step of `simulate run`. It takes the norm before the upcast,
            scales only fp16 gradients, and frees gradients instead of clearing them.
    """
    # One read of the gradient, and a read and a write of the weight and of each state.
    memory_passes = 1 + 2 * (1 + _NUM_OPTIMIZER_STATES.get(optimizer, 0))
    memory_passes += _EXTRA_MEMORY_PASSES.get(optimizer, 0)
    if optimizer == "lbfgs":
        memory_passes += 1 + _LBFGS_PASSES_PER_PAIR * history + _LBFGS_FIXED_PASSES
    compact_state_bytes = 2 * _COMPACT_STATE_BYTES.get(optimizer, 0.0)
    if not (has_master and is_mixed_precision(precision)):
        return float(_DTYPE_BYTES[precision] * (memory_passes + 1)) + compact_state_bytes
    zero_grad_bytes = _DTYPE_BYTES[grad_precision]
    upcast_bytes = 0 if zero_grad_bytes == 4 else zero_grad_bytes + 4
    if not is_clipped:
        norm_bytes, unscale_bytes = _DTYPE_BYTES[grad_precision], 8 * (precision == "fp16")
        update_bytes = upcast_bytes + unscale_bytes + 4 * memory_passes + (4 + 2)
        return float(norm_bytes + update_bytes) + compact_state_bytes
    # The module docstring lists these terms.
    mixed_precision_bytes = upcast_bytes + 4 + 8 + 4 * memory_passes + (4 + 2) + zero_grad_bytes
    return float(mixed_precision_bytes) + compact_state_bytes
