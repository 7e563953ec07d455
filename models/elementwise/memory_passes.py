"""The ways in which a memory-bound kernel can be slower than a streaming kernel.

A streaming kernel reads and writes contiguous tensors with vector instructions, so only the memory
bandwidth limits it. Other kernels reach less of the bandwidth, or spend so many instructions on
each element that the SMs limit them.

Source: for which operators are vectorized, the kernel names in PyTorch profiler traces of H100 and
MI300X (AMD-AGI/TraceLens @171dd747, tests/traces).
"""

from __future__ import annotations

from typing import Literal, NamedTuple

AccessPattern = Literal[
    "strided",
    "reduction",
    "activation",
    "fused",
    "layer-norm",
    "norm-backward",
    "softmax",
    "fused-loss",
    "batch-norm",
    "group-norm",
    "pool",
    "pool-backward",
    "average-pool",
    "multi-tensor",
    "permute",
    "index-backward",
    "atomic-add",
    "thin-bmm",
    "selective-scan",
]
"""Kinds of kernel whose rates were measured.

    strided: A PyTorch operator that upcasts, mixes dtypes, broadcasts or reads a strided view. It
        computes an offset or a cast for each element.
    reduction: A sum, mean or maximum along rows, and PyTorch's fused RMSNorm.
    activation: The forward pass of PyTorch's GELU, SiLU, sigmoid or tanh.
    fused: A kernel of Transformer Engine, cuDNN, Apex, Liger or Inductor.
    layer-norm: The forward pass of PyTorch's own LayerNorm.
    norm-backward: A norm's backward pass with a separate kernel for the weight gradient.
    softmax: A softmax over rows too long for one warp.
    fused-loss: Either pass of a cross-entropy that reads the logits in 16 bits.
    batch-norm: Either pass of the batch norm that PyTorch selects.
    group-norm: Either pass of PyTorch's group norm.
    pool, pool-backward: PyTorch's max pooling, per input element.
    average-pool: Either pass of PyTorch's average pooling, per element of each window.
    multi-tensor: PyTorch's foreach and fused optimizers, per element that they read or write.
    permute: Transformer Engine's permutation of the tokens of an MoE layer.
    index-backward: The backward pass of `x[indices]`, which sorts the indices and sums rows.
    atomic-add: `scatter_add_` or `index_add_` of rows.
    thin-bmm: The backward pass of an fp32 `bmm` whose left matrices have one row.
    selective-scan: The scan of Mamba-1, per element of its state.
"""


class MemoryPass(NamedTuple):
    """One kernel's pass over `elements`, and the bytes that it reads and writes.

    Fields:
        serial_elements: What one thread block reads, if each reduces a whole channel or group of
            channels-first feature maps. With few channels, most SMs are idle meanwhile.
    """

    pattern: AccessPattern
    bytes_accessed: float
    elements: float = 1.0
    serial_elements: float = 0.0


MemoryPasses = tuple[MemoryPass, ...]


def build_passes(pattern: AccessPattern, *bytes_per_element: float) -> MemoryPasses:
    """Return one pass over a single element for each byte count."""
    return tuple(MemoryPass(pattern, num_bytes) for num_bytes in bytes_per_element)


def scale_passes(passes: MemoryPasses, count: float, dtype_scale: float = 1.0) -> MemoryPasses:
    """Return the passes over `count` times as many elements, each `dtype_scale` times as wide."""
    return tuple(
        MemoryPass(pattern, num_bytes * count * dtype_scale, elements * count, serial * count)
        for pattern, num_bytes, elements, serial in passes
    )
