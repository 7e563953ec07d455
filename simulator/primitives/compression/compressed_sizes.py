"""The size of a compressed vector, and the collectives that average it."""

from __future__ import annotations

from math import ceil
from typing import Literal, NamedTuple

from rehearsal.units import Bytes, Count, Ratio

FLOAT_BITS = {"fp32": 32, "fp16": 16, "bf16": 16}
INTEGER_BITS = {"int8": 8, "int4": 4}
SIGN_METHODS = ("sign", "one-bit")
SPARSE_METHODS = ("top-k", "random-k")
METHODS = (*FLOAT_BITS, *INTEGER_BITS, *SIGN_METHODS, *SPARSE_METHODS)
DEFAULT_SHARE: Ratio = 0.01
BLOCK_SIZE = 2048  # integers that share a scale, which then adds 0.2 % to int8
SCALE_BYTES = 4
INDEX_BYTES = 4

AveragingPattern = Literal["all-reduce", "all-gather", "all-to-all"]
Averaging = Literal["in transit", "gathered", "by shard"]
"""How ranks average their compressed vectors.

* `in transit`: an all-reduce adds the encoded values.
* `gathered`: every rank decodes all messages of an all-gather.
* `by shard`: after an all-to-all, each rank averages one shard in fp32. It encodes that mean again
  for an all-gather. Integers would overflow in transit, and each rank has its own scales.
"""


class Encoding(NamedTuple):
    """A compression method, with the `share` of the elements that top-k and random-k keep."""

    method: str
    share: Ratio = 1.0

    @property
    def bits(self) -> int:
        """The bits per element of a method that keeps all elements."""
        if self.method in SIGN_METHODS:
            return 1
        return FLOAT_BITS.get(self.method) or INTEGER_BITS[self.method]

    @property
    def averaging(self) -> Averaging:
        """How vectors in this encoding are averaged."""
        if self.method in {"top-k", "sign"}:
            return "gathered"
        if self.method in {"one-bit", *INTEGER_BITS}:
            return "by shard"
        return "in transit"

    def count_selected(self, length: Count) -> int:
        """Return the k of top-k and random-k, at least 1 for a non-empty vector."""
        return max(round(self.share * length), min(ceil(length), 1))

    def count_code_bytes(self, length: Count) -> int:
        """Return the size of the packed signs or integers, without their scales."""
        return ceil(length * self.bits / 8)

    def count_bytes(self, length: Count, dtype_bytes: Bytes) -> Bytes:
        """Return the encoded size of `length` elements, each of `dtype_bytes`.

        >>> [Encoding(method, 0.1).count_bytes(1000, 4) for method in ("top-k", "sign", "int4")]
        [800, 129, 504]
        """
        if self.method == "random-k":
            return dtype_bytes * self.count_selected(length)
        if self.method == "top-k":
            return (dtype_bytes + INDEX_BYTES) * self.count_selected(length)
        if self.method in SIGN_METHODS:
            return self.count_code_bytes(length) + SCALE_BYTES
        if self.method in INTEGER_BITS:
            return self.count_code_bytes(length) + SCALE_BYTES * ceil(length / BLOCK_SIZE)
        return self.bits // 8 * length

    def count_shard_elements(self, length: Count, num_ranks: Count) -> int:
        """Return the length of each of `num_ranks` equal shards that start at whole bytes."""
        return ceil(self.count_code_bytes(length) / num_ranks) * 8 // self.bits

    def list_collectives(
        self, length: Count, dtype_bytes: Bytes, num_ranks: Count
    ) -> list[tuple[AveragingPattern, Bytes]]:
        """Return the collectives of an average, each with the size of its largest buffer.

        Integers count as one all-reduce without their scales, because a job with its own sends can
        follow any all-reduce algorithm if it encodes each partial sum.
        """
        if self.method in INTEGER_BITS:
            return [("all-reduce", length * self.bits / 8)]
        if self.averaging == "by shard":
            shard_length = self.count_shard_elements(length, num_ranks)
            size = num_ranks * self.count_bytes(shard_length, dtype_bytes)
            return [("all-to-all", size), ("all-gather", size)]
        size = self.count_bytes(length, dtype_bytes)
        if self.averaging == "gathered":
            return [("all-gather", num_ranks * size)]
        return [("all-reduce", size)]
