"""The codecs of `synchronization.compression`, with their state from step to step.

Source: Seide et al., 1-bit stochastic gradient descent, 2014, for error feedback.
"""

from __future__ import annotations

import torch
from torch import Tensor
from typing_extensions import override

from rehearsal.calibration.backend.compression import tensor_operations  # noqa: F401 - registers them
from rehearsal.simulator.lowering.data_parallel.gradient_compression import get_gradient_encoding
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.primitives.compression.arrays import Array, name_dtype
from rehearsal.simulator.primitives.compression.codecs import (
    CastCodec,
    Codec,
    RandomKCodec,
    build_codec,
)


class _RedrawingCodec(RandomKCodec):
    """Random-k with new indices for every message."""

    @override
    def encode(self, values: Array) -> Array:
        self.seed += 1
        return super().encode(values)


class ErrorFeedback:
    """A codec that adds the compression error of one vector to the next."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._error: Tensor | None = None

    def encode(self, values: Tensor) -> Array:
        """Compress `values` plus the previous call's compression error, and keep the new error."""
        if self._error is not None:
            values = values + self._error
        message = self._codec.encode(values)
        error = values - self._codec.decode(message, values.shape[-1])
        # An fp16 overflow skips one step, and must not reach the later ones.
        self._error = error.nan_to_num(0.0, 0.0, 0.0).to(values.dtype)
        return message

    def decode(self, message: Tensor, length: int) -> Array:
        """Decompress `message` with the wrapped codec; error feedback affects only encoding."""
        return self._codec.decode(message, length)


def build_gradient_codec(sync: SynchronizationSection, dtype: torch.dtype) -> Codec:
    """Build the plan's codec for gradients in `dtype`, without error feedback."""
    encoding = get_gradient_encoding(sync)
    if encoding.method == "random-k":
        return _RedrawingCodec(encoding, name_dtype(dtype), seed=0)
    return build_codec(encoding, name_dtype(dtype))


def build_gradient_encoder(sync: SynchronizationSection, dtype: torch.dtype) -> Codec:
    """Build the plan's gradient codec, with error feedback unless it is an fp16/bf16 cast."""
    codec = build_gradient_codec(sync, dtype)
    return codec if isinstance(codec, CastCodec) else ErrorFeedback(codec)
