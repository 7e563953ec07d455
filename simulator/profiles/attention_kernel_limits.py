"""The arguments of an attention call that decide which kernels can run it."""

from __future__ import annotations

from typing import NamedTuple

MAX_HEAD_DIM = 256
"""The largest head of FlashAttention, of its ports to ROCm, and of cuDNN.

Source: Dao-AILab/flash-attention, issue 2427; NVIDIA/TransformerEngine, issue 3006.
"""
_STANDARD_HEAD_DIM = 128
_WIDE_CUDNN_HEAD_DIMS = ((192, 128), (256, 256))


class AttentionCall(NamedTuple):
    """The head sizes of queries and values, and whether a mask tensor is passed.

    Source of SDPA's limits: pytorch/pytorch @001f694a, `native/transformers/cuda/sdp_utils.cpp`.
    """

    head_dim: int
    v_head_dim: int
    has_mask: bool = False

    @property
    def is_standard(self) -> bool:
        """Whether every fused kernel takes these heads."""
        return self.head_dim == self.v_head_dim <= _STANDARD_HEAD_DIM

    @property
    def is_too_wide(self) -> bool:
        """Whether only SDPA's memory-efficient kernel and Triton kernels take these heads."""
        return max(self.head_dim, self.v_head_dim) > MAX_HEAD_DIM

    @property
    def fits_sdpa_flash(self) -> bool:
        """Whether SDPA's copy of FlashAttention 2 takes these heads."""
        return self.head_dim == self.v_head_dim <= MAX_HEAD_DIM

    @property
    def fits_sdpa_cudnn(self) -> bool:
        """Whether SDPA lets cuDNN run the backward pass of these heads; 256 needs cuDNN 9.23."""
        head_dims = self.head_dim, self.v_head_dim
        return max(head_dims) <= _STANDARD_HEAD_DIM or head_dims in _WIDE_CUDNN_HEAD_DIMS
