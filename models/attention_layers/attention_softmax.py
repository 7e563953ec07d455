"""The attention softmax, as Megatron-LM ran it before FlashAttention.

One fused kernel scales, masks and normalises if the dtype has 16 bits and the local heads times
samples are a multiple of four. Otherwise six PyTorch kernels do it in fp32; fp32 scores need no
casts and are masked in place. Scripts without the fused kernel, and DeepSpeed in fp32, run scale,
mask and softmax as eager operators.

Limits: the maximum sequence length is that of later kernel versions; in 2021 it was 2048. Dropout
after an autocast softmax is counted in 16 bits, although it runs in fp32.

Source: Megatron-LM's FusedScaleMaskSoftmax.is_kernel_available, in versions with limits of 2048,
4096 and 8192; the copies around in-place masking, pytorch/pytorch,
torch/csrc/autograd/functions/tensor.cpp, CopySlices::apply_impl. Liger-Kernel @ead96b61 times
PyTorch's softmax backward at the rate of 12 bytes per 16-bit score, on RTX 3090 and B200.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.elementwise.elementwise_costs import ZERO_COST, ElementwiseCost
from rehearsal.models.elementwise.memory_passes import (
    MemoryPass,
    MemoryPasses,
    build_passes,
    scale_passes,
)
from rehearsal.models.kernel_work import KernelKind, KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators import ParameterFree, Split

_ROWS_PER_BLOCK = 4
_MAX_FUSED_SEQ_LEN = 8192
_FP16_BYTES = 2

# Bytes per score, for a 16-bit dtype. The fused forward reads the scores (half of them with a
# causal mask) and writes all probabilities. Backward reads two tensors and writes one. The unfused
# forward is scale (4), mask (5), upcast (6), softmax (8) and downcast (3, rounded). Its backward
# reverses all but the mask. On a GPU, PyTorch's softmax backward first multiplies its two operands
# in a separate kernel, so it moves each operand twice.
_FUSED_BYTES = {"causal": 3.0, "full": 4.0, "backward": 6.0}
_UNFUSED_BYTES = {"forward": 26.0, "backward": 32.0}
_UNFUSED_LAUNCHES = {"forward": 6, "backward": 5}
# In fp32: mask (4), softmax (4). The mask is applied to a view, so after the softmax backward (12),
# autograd copies the gradient, masks a copy and copies it back (18).
_IN_PLACE_BYTES = {"forward": 8.0, "backward": 30.0}
_IN_PLACE_LAUNCHES = {"forward": 2, "backward": 7}
# Eager: scale (4), mask (4) and softmax (4), which upcasts internally. Backward: softmax (12) and
# scale (4).
_EAGER_BYTES = {"forward": 12.0, "backward": 16.0}
_EAGER_LAUNCHES = {"forward": 3, "backward": 3}
_MASK_KERNEL_BYTES = 4.0  # the mask kernel's part of `_EAGER_BYTES`
# Autocast runs the softmax in fp32: scale (4), mask (6), softmax (8), downcast (6). Backward:
# upcast (6), softmax (24), downcast (6), scale (4).
_AUTOCAST_BYTES = {"forward": 24.0, "backward": 40.0}
_AUTOCAST_LAUNCHES = {"forward": 4, "backward": 5}
_FP32_BYTES = 4


def scores_kernel_kind(row_length: int) -> KernelKind:
    """Return the memory-bandwidth class of a kernel over attention rows of `row_length`.

    A warp holds rows up to 1024 in its registers. Longer rows take a slower softmax kernel.
    """
    return "memory" if row_length <= 1024 else "scores"


@dataclass(frozen=True, slots=True)
class MaskedSoftmax(ParameterFree):
    """The masked softmax over each head's score matrix.

    Fields:
        heads: Before sharding.
        eager_min_dtype_bytes: From this dtype size on, scale, mask and softmax are separate PyTorch
            operators.
        has_mask: Whether those operators add a mask to the scores.
        is_autocast: Whether 16-bit scores are upcast to fp32, as under autocast.
        saves_downcast: Whether the next GEMM saves a 16-bit copy of the fp32 probabilities.
        extra_cost: Cost per score of further operators, such as a soft cap.
    """

    name: str
    heads: int
    seq_len: int
    is_causal: bool
    eager_min_dtype_bytes: int = 8
    has_mask: bool = True
    is_autocast: bool = False
    saves_downcast: bool = False
    extra_cost: ElementwiseCost = ZERO_COST

    split = Split.INNER
    is_core_attention = True

    def _num_score_matrices(self, shard: ShardSpec) -> float:
        return self.heads * shard.samples / shard.tp_size

    def _is_upcast(self, shard: ShardSpec) -> bool:
        """Return whether the probabilities are in fp32 while the GEMMs are 16-bit."""
        return self.is_autocast and shard.dtype_bytes <= _FP16_BYTES

    def _kernel(
        self, name: str, shard: ShardSpec, fused_bytes: float, direction: str
    ) -> KernelWork:
        num_matrices = self._num_score_matrices(shard)
        fits_fused_kernel = self.seq_len <= _MAX_FUSED_SEQ_LEN and shard.dtype_bytes <= _FP16_BYTES
        is_fused = fits_fused_kernel and num_matrices % _ROWS_PER_BLOCK == 0
        is_forward = direction == "forward"
        if self._is_upcast(shard):
            bytes_per_score = _AUTOCAST_BYTES[direction]
            launches = _AUTOCAST_LAUNCHES[direction]
        elif shard.dtype_bytes >= self.eager_min_dtype_bytes:
            bytes_per_score = _EAGER_BYTES[direction]
            launches = _EAGER_LAUNCHES[direction]
            if is_forward and not self.has_mask:
                bytes_per_score -= _MASK_KERNEL_BYTES
                launches -= 1
        elif shard.dtype_bytes > _FP16_BYTES:
            bytes_per_score = _IN_PLACE_BYTES[direction]
            launches = _IN_PLACE_LAUNCHES[direction]
        elif is_fused:
            bytes_per_score = fused_bytes
            launches = 1
        else:  # Megatron-LM's fallback for shapes that its fused kernel does not support
            bytes_per_score = _UNFUSED_BYTES[direction]
            launches = _UNFUSED_LAUNCHES[direction]
        bytes_per_score += (
            self.extra_cost.forward_bytes if is_forward else self.extra_cost.backward_bytes
        )
        launches += self.extra_cost.launches[0 if is_forward else 1]
        num_scores = num_matrices * self.seq_len * self.seq_len * shard.dtype_bytes / 2
        kind = scores_kernel_kind(self.seq_len)
        bytes_accessed = bytes_per_score * num_scores
        function = f"softmax {direction}"
        passes = scale_passes(
            self._passes(shard, is_fused=is_fused, is_forward=is_forward),
            num_matrices * self.seq_len * self.seq_len,
            shard.dtype_bytes / _FP16_BYTES,
        )
        return memory_kernel(
            name, bytes_accessed, launches=launches, kind=kind, function=function, passes=passes
        )

    def _passes(self, shard: ShardSpec, *, is_fused: bool, is_forward: bool) -> MemoryPasses:
        """Return the kernels that do not stream, per score: the mask, casts and the softmax."""
        is_eager = shard.dtype_bytes >= self.eager_min_dtype_bytes
        is_upcast = self._is_upcast(shard)
        is_fused = is_fused and not is_eager and not is_upcast
        # Megatron-LM's fallback for 16-bit scores upcasts them too.
        is_fallback = not is_fused and not is_eager and shard.dtype_bytes <= _FP16_BYTES
        num_casts = 1 if is_upcast or is_fallback else 0
        upcast = scale_passes(build_passes("strided", 6), num_casts)
        if not is_forward:
            num_fused = 1 if is_fused else 0
            fused = scale_passes(build_passes("fused", _FUSED_BYTES["backward"]), num_fused)
            return *upcast, *fused, *self.extra_cost.backward_passes
        has_mask = self.has_mask and not is_upcast  # under autocast, the mask is the upcast
        num_masks = 1 if has_mask and not is_fused else 0
        mask = scale_passes(build_passes("strided", _MASK_KERNEL_BYTES), num_masks)
        passes = *upcast, *mask, *self.extra_cost.forward_passes
        if scores_kernel_kind(self.seq_len) == "memory":
            return passes
        share = 1.0
        if is_fused and self.is_causal:  # the kernel skips masked scores, but writes their zeros
            share = _FUSED_BYTES["causal"] / _FUSED_BYTES["full"]
        return *passes, MemoryPass("softmax", 4.0 * (1 + num_casts) * share, share)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward softmax: one fused kernel, or up to six unfused ones."""
        fused_bytes = _FUSED_BYTES["causal" if self.is_causal else "full"]
        return (self._kernel(f"{self.name} F", shard, fused_bytes, "forward"),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels for the gradient of the scores."""
        fused_bytes = _FUSED_BYTES["backward"]
        return (self._kernel(f"{self.name} I", shard, fused_bytes, "backward"),)

    def transient_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes allocated in backward beyond one gradient of the scores."""
        num_scores = self._num_score_matrices(shard) * self.seq_len * self.seq_len
        return self.extra_cost.temporary_bytes * num_scores * shard.dtype_bytes / _FP16_BYTES

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the attention probabilities that are saved for backward."""
        bytes_per_score = shard.dtype_bytes
        if self._is_upcast(shard):
            bytes_per_score = _FP32_BYTES
            if self.saves_downcast:
                bytes_per_score += shard.dtype_bytes
        bytes_per_score = (
            bytes_per_score + self.extra_cost.saved_bytes * shard.dtype_bytes / _FP16_BYTES
        )
        return bytes_per_score * self._num_score_matrices(shard) * self.seq_len * self.seq_len
