"""Lossy codecs from a vector to bytes, and error feedback for them.

Sources: Seide et al., 1-bit stochastic gradient descent, 2014, for error feedback;
Karimireddy et al., arXiv:1901.09847, for the scaled sign; Stich et al.,
arXiv:1809.07599, for top-k and random-k.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import gcd
from random import Random
from typing import Protocol

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.simulator.lowering.data_parallel.gradient_compression import num_selected_elements
from rehearsal.simulator.planning.tables.section_registry import SynchronizationSection

HALF_DTYPES = {"fp16": torch.float16, "bf16": torch.bfloat16}
_BLOCK_SIZE = 2048  # values that share a scale, which then adds 0.2 % to int8


class Codec(Protocol):
    """A lossy vector-to-bytes encoding whose size depends only on the vector's length."""

    def encode(self, values: Tensor) -> Tensor:
        """Encode `values` as a uint8 tensor."""

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Return an fp32 approximation of the `length` encoded values."""


@dataclass(frozen=True, slots=True)
class CastCodec:
    """Casts every value to a narrower floating-point dtype."""

    dtype: torch.dtype

    def encode(self, values: Tensor) -> Tensor:
        """Cast `values` to the narrow dtype, and return them as bytes."""
        return as_bytes(values.to(self.dtype))

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Read `length` narrow floats from `message`, and return them in fp32."""
        return from_bytes(message, self.dtype)[:length].float()


class ScaledSignCodec:
    """Compresses a vector to one sign bit per value, plus the mean magnitude.

    Each row of a matrix is such a vector.
    """

    def encode(self, values: Tensor) -> Tensor:
        """Encode the mean magnitude of `values`, followed by their packed sign bits."""
        scale = values.float().abs().sum(-1, keepdim=True) / max(values.shape[-1], 1)
        return torch.cat([scale.view(torch.uint8), _pack_bits(values >= 0, 1)], -1)

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Return plus or minus the mean magnitude, according to each value's sign bit."""
        scale = from_bytes(message[..., :4], torch.float32)
        return scale * (2.0 * _unpack_bits(message[..., 4:], 1, length) - 1)


@dataclass(frozen=True, slots=True)
class TopKCodec:
    """Sends the values of largest magnitude in `dtype`, with 32-bit indices."""

    sync: SynchronizationSection
    dtype: torch.dtype

    def encode(self, values: Tensor) -> Tensor:
        """Encode the indices of the k largest magnitudes, followed by their values."""
        k = num_selected_elements(self.sync, len(values))
        indices = values.abs().topk(k, sorted=False).indices
        top_values = values[indices].to(self.dtype)
        return torch.cat([as_bytes(indices.int()), as_bytes(top_values)])

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Scatter the top-k values into a dense fp32 vector of zeros."""
        index_bytes = 4 * num_selected_elements(self.sync, length)
        dense = message.new_zeros(length, dtype=torch.float32)
        indices = from_bytes(message[:index_bytes], torch.int32)
        dense[indices] = from_bytes(message[index_bytes:], self.dtype).float()
        return dense


class RandomKCodec:
    """Compresses a vector to k values at random indices, which both ends draw identically."""

    def __init__(self, sync: SynchronizationSection, dtype: torch.dtype) -> None:
        self._sync, self._dtype, self._num_messages = sync, dtype, 0

    def encode(self, values: Tensor) -> Tensor:
        """Draw new indices and encode their values."""
        self._num_messages += 1
        indices = self._draw_indices(len(values), values.device)
        return as_bytes(values[indices].to(self._dtype))

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Scatter the k received values into a dense fp32 vector of zeros."""
        dense = message.new_zeros(length, dtype=torch.float32)
        indices = self._draw_indices(length, message.device)
        dense[indices] = from_bytes(message, self._dtype).float()
        return dense

    def _draw_indices(self, length: int, device: torch.device) -> Tensor:
        """Return distinct indices with a random start and stride, so that all are equally likely.

        A permutation would have to be drawn on the CPU for a GPU and a server to agree, which
        takes longer than sending all gradients.
        """
        generator = Random(self._num_messages)  # noqa: S311 - no secret
        start, stride = (int(length * generator.random()) + 1 for _ in range(2))
        while gcd(stride, length) > 1:
            stride += 1
        stop = start + stride * num_selected_elements(self._sync, length)
        return torch.arange(start, stop, stride, device=device) % length


@dataclass(frozen=True, slots=True)
class BlockQuantizationCodec:
    """Symmetric quantization to 8 or 4 bits, with one fp32 scale per block."""

    bits: int

    def encode(self, values: Tensor) -> Tensor:
        """Quantize `values`; return the per-block scales, followed by the packed integers."""
        blocks = functional.pad(values.float(), (0, -len(values) % _BLOCK_SIZE))
        blocks = blocks.view(-1, _BLOCK_SIZE)
        scales = blocks.abs().amax(1, keepdim=True) / self._max_level
        # The clamp avoids 0 / 0 in a block of zeros.
        levels = (blocks / scales.clamp(min=torch.finfo().tiny)).round().flatten()
        # Shift the signed levels, because only unsigned integers can be packed.
        codes = _pack_bits(levels[: len(values)] + self._max_level, self.bits)
        return torch.cat([as_bytes(scales), codes])

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Multiply each integer by its block's scale."""
        scale_bytes = 4 * -(-length // _BLOCK_SIZE)
        scales = from_bytes(message[:scale_bytes], torch.float32).repeat_interleave(_BLOCK_SIZE)
        levels = _unpack_bits(message[scale_bytes:], self.bits, length).float() - self._max_level
        return scales[:length] * levels

    @property
    def _max_level(self) -> int:
        return (1 << self.bits - 1) - 1


class ErrorFeedback:
    """A codec that adds the compression error of one vector to the next."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._error: Tensor | None = None

    def encode(self, values: Tensor) -> Tensor:
        """Compress `values` plus the previous call's compression error, and keep the new error."""
        if self._error is not None:
            values = values + self._error
        message = self._codec.encode(values)
        error = values - self._codec.decode(message, values.shape[-1])
        # An fp16 overflow skips one step, and must not reach the later ones.
        self._error = error.nan_to_num(0.0, 0.0, 0.0).to(values.dtype)
        return message

    def decode(self, message: Tensor, length: int) -> Tensor:
        """Decompress `message` with the wrapped codec; error feedback affects only encoding."""
        return self._codec.decode(message, length)


def build_gradient_codec(sync: SynchronizationSection, dtype: torch.dtype) -> Codec:
    """Build the plan's codec for gradients in `dtype`, without error feedback."""
    match sync.compression:
        case "fp16" | "bf16":
            return CastCodec(HALF_DTYPES[sync.compression])
        case "sign" | "one-bit":
            return ScaledSignCodec()
        case "top-k":
            return TopKCodec(sync, dtype)
        case "random-k":
            return RandomKCodec(sync, dtype)
    raise AssertionError(f"{sync.compression} does not encode single vectors")


def build_gradient_encoder(sync: SynchronizationSection, dtype: torch.dtype) -> Codec:
    """Build the plan's gradient codec, with error feedback unless it is an fp16/bf16 cast."""
    codec = build_gradient_codec(sync, dtype)
    return codec if isinstance(codec, CastCodec) else ErrorFeedback(codec)


def as_bytes(values: Tensor) -> Tensor:
    """View the memory of a tensor as a uint8 vector."""
    return values.reshape(-1).contiguous().view(torch.uint8)


def from_bytes(message: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret a uint8 tensor as `dtype`; it is copied, as a slice may be misaligned."""
    if not len(message):
        return message.new_empty(0, dtype=dtype)
    return message.clone(memory_format=torch.contiguous_format).view(dtype)


def _pack_bits(codes: Tensor, bits: int) -> Tensor:
    """Pack unsigned integers of `bits` bits each into bytes."""
    codes_per_byte = 8 // bits
    padded = functional.pad(codes.to(torch.uint8), (0, -codes.shape[-1] % codes_per_byte))
    shifted = padded.unflatten(-1, (-1, codes_per_byte)) << _bit_offsets(bits, codes.device)
    return shifted.sum(-1, dtype=torch.uint8)


def _unpack_bits(packed: Tensor, bits: int, length: int) -> Tensor:
    shifted = packed[..., None] >> _bit_offsets(bits, packed.device)
    return (shifted & (1 << bits) - 1).flatten(-2)[..., :length]


def _bit_offsets(bits: int, device: torch.device) -> Tensor:
    return torch.arange(0, 8, bits, dtype=torch.uint8, device=device)
