"""Lossy codecs from a vector to bytes, for NumPy arrays and torch tensors.

Sources: Karimireddy et al., arXiv:1901.09847, for the scaled sign; Stich et al., arXiv:1809.07599,
for top-k and random-k; Tang et al., arXiv:2102.02888, section 6, for averaging by shard.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from math import ceil, gcd
from random import Random
from typing import Protocol

import numpy as np

from rehearsal.simulator.primitives.compression import arrays
from rehearsal.simulator.primitives.compression.arrays import Array, from_bytes, to_bytes, widen
from rehearsal.simulator.primitives.compression.compressed_sizes import (
    BLOCK_SIZE,
    INDEX_BYTES,
    INTEGER_BITS,
    SCALE_BYTES,
    SIGN_METHODS,
    Encoding,
)

FLOAT_DTYPES = {"fp32": "float32", "fp16": "float16", "bf16": "bfloat16"}
MAX_TOP_K_LENGTH = int(np.iinfo(np.int32).max)
_MIN_SCALE = float(np.finfo(np.float32).tiny)  # avoids 0 / 0 in a block of zeros


class Codec(Protocol):
    """A lossy vector-to-bytes encoding whose size depends only on the vector's length."""

    def encode(self, values: Array) -> Array:
        """Encode `values` as uint8."""

    def decode(self, message: Array, length: int) -> Array:
        """Return an approximation of the `length` encoded values, in at least fp32."""


@dataclass(frozen=True, slots=True)
class CastCodec:
    """Casts every value to another floating-point dtype."""

    dtype: str

    def encode(self, values: Array) -> Array:
        """Cast `values`, and return them as bytes."""
        return to_bytes(values, self.dtype)

    def decode(self, message: Array, length: int) -> Array:
        """Read `length` values from `message`."""
        return widen(from_bytes(message, self.dtype)[:length])


@dataclass(frozen=True, slots=True)
class TopKCodec:
    """Sends the values of largest magnitude in `dtype`, with 32-bit indices."""

    encoding: Encoding
    dtype: str

    def encode(self, values: Array) -> Array:
        """Encode the indices of the k largest magnitudes, followed by their values."""
        if len(values) > MAX_TOP_K_LENGTH:
            raise ValueError(f"top-k's 32-bit indices cannot address {len(values):,} values")
        indices = arrays.find_largest(abs(values), self.encoding.count_selected(len(values)))
        return arrays.concat(to_bytes(indices, "int32"), to_bytes(values[indices], self.dtype))

    def decode(self, message: Array, length: int) -> Array:
        """Scatter the top-k values into a vector of zeros."""
        index_bytes = INDEX_BYTES * self.encoding.count_selected(length)
        indices = from_bytes(message[:index_bytes], "int32")
        return _scatter(from_bytes(message[index_bytes:], self.dtype), indices, length)


@dataclass
class RandomKCodec:
    """Sends k values in `dtype`, at random indices that both ends draw from `seed`."""

    encoding: Encoding
    dtype: str
    seed: int

    def encode(self, values: Array) -> Array:
        """Encode the values at the drawn indices."""
        return to_bytes(values[self._draw_indices(values, len(values))], self.dtype)

    def decode(self, message: Array, length: int) -> Array:
        """Scatter the k received values into a vector of zeros."""
        indices = self._draw_indices(message, length)
        return _scatter(from_bytes(message, self.dtype), indices, length)

    def _draw_indices(self, like: Array, length: int) -> Array:
        """Return distinct indices with a random start and stride, so that all are equally likely.

        A permutation would have to be drawn on the CPU for a GPU and a server to agree, which
        takes longer than sending all gradients.
        """
        generator = Random(self.seed)  # noqa: S311 - no secret
        start, stride = (int(length * generator.random()) + 1 for _ in range(2))
        while gcd(stride, length) > 1:
            stride += 1
        stop = start + stride * self.encoding.count_selected(length)
        return arrays.new_range(like, range(start, stop, stride), "int64") % length


class ScaledSignCodec:
    """Compresses a vector to one sign bit per value, plus the mean magnitude.

    Each row of a matrix is such a vector.
    """

    def encode(self, values: Array) -> Array:
        """Encode the mean magnitude of `values`, followed by their packed sign bits."""
        scale = abs(widen(values)).sum(-1)[..., None] / max(values.shape[-1], 1)
        return arrays.concat(to_bytes(scale, "float32"), _pack_bits(values >= 0, 1))

    def decode(self, message: Array, length: int) -> Array:
        """Return plus or minus the mean magnitude, according to each value's sign bit."""
        scale = from_bytes(message[..., :SCALE_BYTES], "float32")
        return scale * (2.0 * _unpack_bits(message[..., SCALE_BYTES:], 1, length) - 1)


@dataclass(frozen=True, slots=True)
class BlockQuantizationCodec:
    """Symmetric quantization to 8 or 4 bits, with one fp32 scale per block."""

    encoding: Encoding

    def encode(self, values: Array) -> Array:
        """Quantize `values`; return the per-block scales, followed by the packed integers."""
        blocks = arrays.pad(widen(values), 0, -len(values) % BLOCK_SIZE).reshape(-1, BLOCK_SIZE)
        scales = arrays.find_maxima(abs(blocks)) / self._max_level
        blocks /= scales.clip(min=_MIN_SCALE)
        blocks = blocks.round()
        blocks += self._max_level  # only unsigned integers can be packed
        codes = _pack_bits(blocks.reshape(-1)[: len(values)], self.encoding.bits)
        return arrays.concat(to_bytes(scales.reshape(-1), "float32"), codes)

    def decode(self, message: Array, length: int, offset: int = 0) -> Array:
        """Multiply each integer by its block's scale. Each row of a matrix is a message.

        Args:
            offset: The position of the first integer within its block.
        """
        scale_bytes = message.shape[-1] - self.encoding.count_code_bytes(length)
        scales = from_bytes(message[..., :scale_bytes], "float32")
        codes = _unpack_bits(message[..., scale_bytes:], self.encoding.bits, length)
        codes = arrays.pad(codes, offset, BLOCK_SIZE * scales.shape[-1] - offset - length)
        blocks = arrays.cast(codes, "float32").reshape(*scales.shape, BLOCK_SIZE)
        blocks -= self._max_level
        blocks *= scales[..., None]
        return blocks.reshape(codes.shape)[..., offset : offset + length]

    @property
    def _max_level(self) -> int:
        return (1 << self.encoding.bits - 1) - 1


def build_codec(encoding: Encoding, dtype: str = "float32", seed: int = 0) -> Codec:
    """Build the codec for values in `dtype`. Only random-k uses the `seed`."""
    if encoding.method == "top-k":
        return TopKCodec(encoding, dtype)
    if encoding.method == "random-k":
        return RandomKCodec(encoding, dtype, seed)
    if encoding.method in SIGN_METHODS:
        return ScaledSignCodec()
    if encoding.method in INTEGER_BITS:
        return BlockQuantizationCodec(encoding)
    return CastCodec(FLOAT_DTYPES[encoding.method])


class ShardedMessages:
    """The messages of signs or integers that are averaged by shard. A matrix has one per row."""

    def __init__(self, encoding: Encoding, length: int, num_ranks: int) -> None:
        """Prepare for vectors of `length` elements."""
        self._encoding = encoding
        self._length = length
        self._num_ranks = num_ranks
        self._codec = build_codec(encoding)
        self._shard_length = encoding.count_shard_elements(length, num_ranks)

    @property
    def gathered_shape(self) -> tuple[int, int]:
        """The shape of the encoded means of all shards."""
        return self._num_ranks, int(self._encoding.count_bytes(self._shard_length, dtype_bytes=4))

    def split(self, message: Array) -> Array:
        """Cut a vector's message into one for each rank, without rounding any value again."""
        shard_bytes = self._encoding.count_code_bytes(self._shard_length)
        scale_bytes = len(message) - self._encoding.count_code_bytes(self._length)
        codes = message[scale_bytes:]
        codes = arrays.pad(codes, 0, self._num_ranks * shard_bytes - len(codes))
        pieces = []
        for rank, scales in enumerate(self._split_scales(message[:scale_bytes])):
            pieces += [scales, codes[rank * shard_bytes : (rank + 1) * shard_bytes]]
        return arrays.concat(*pieces).reshape(self._num_ranks, -1)

    def encode_mean(self, received: Array, rank: int) -> Array:
        """Average the messages that all ranks have cut for `rank`, and encode the result."""
        start = rank * self._shard_length
        if isinstance(self._codec, BlockQuantizationCodec):
            mean = self._codec.decode(received, self._shard_length, start % BLOCK_SIZE).mean(0)
        else:
            mean = self._codec.decode(received, self._shard_length).mean(0)
        return self._encode_shard(mean, rank)

    def decode_means(self, gathered: Array) -> Array:
        """Decode the means of all shards into one vector."""
        return self._codec.decode(gathered, self._shard_length).reshape(-1)[: self._length]

    def round_mean(self, mean: Array) -> Array:
        """Return the exact mean as the ranks would decode it, without their messages."""
        shards = arrays.pad(mean, 0, self._num_ranks * self._shard_length - self._length)
        messages = map(self._encode_shard, shards.reshape(self._num_ranks, -1), count())
        return self.decode_means(arrays.concat(*messages).reshape(self._num_ranks, -1))

    def _encode_shard(self, shard: Array, rank: int) -> Array:
        """Encode a shard so that its padding changes no scale. This overwrites it."""
        num_values = max(self._length - rank * self._shard_length, 0)
        shard[num_values:] = 0
        if self._encoding.method in SIGN_METHODS and 0 < num_values < len(shard):
            shard *= len(shard) / num_values  # the scale is a mean over the zeros too
        return self._codec.encode(shard)

    def _split_scales(self, scales: Array) -> list[Array]:
        """Return the bytes of the scales that each shard needs, equally many for all."""
        if self._encoding.method in SIGN_METHODS:
            return [scales] * self._num_ranks
        # A shard that starts within a block can reach into one more.
        size = SCALE_BYTES * (ceil(self._shard_length / BLOCK_SIZE) + 1)
        ranks = range(self._num_ranks)
        starts = [SCALE_BYTES * (rank * self._shard_length // BLOCK_SIZE) for rank in ranks]
        padded = arrays.pad(scales, 0, starts[-1] + size - len(scales))
        return [padded[start : start + size] for start in starts]


def _scatter(values: Array, indices: Array, length: int) -> Array:
    values = widen(values)
    dense = arrays.new_zeros(values, length)
    dense[indices] = values
    return dense


def _pack_bits(codes: Array, bits: int) -> Array:
    """Pack unsigned integers of `bits` bits each into bytes."""
    codes = arrays.cast(codes, "uint8")
    if bits == 8:
        return codes
    *rows, length = codes.shape
    codes_per_byte = 8 // bits
    padded = arrays.pad(codes, 0, -length % codes_per_byte)
    offsets = arrays.new_range(codes, range(0, 8, bits), "uint8")
    shifted = padded.reshape(*rows, -1, codes_per_byte) << offsets
    return shifted.sum(-1, dtype=shifted.dtype)


def _unpack_bits(packed: Array, bits: int, length: int) -> Array:
    if bits == 8:
        return packed
    shifted = packed[..., None] >> arrays.new_range(packed, range(0, 8, bits), "uint8")
    codes = shifted & (1 << bits) - 1
    return codes.reshape(*packed.shape[:-1], -1)[..., :length]
