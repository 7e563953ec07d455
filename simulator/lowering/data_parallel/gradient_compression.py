"""Gradient compression: the kernels and messages of each method.

An exchange is a series of rounds, each with kernels followed by messages. Each of p ranks has N
elements of e bytes, and c is the fraction that is kept:

==========  ==========================================  ===========================
method      messages                                    error feedback
==========  ==========================================  ===========================
fp16, bf16  all-reduce of 2 N                           no
random-k    all-reduce of c e N (common indices)        yes
power-sgd   all-reduces of the small tensors, and of    yes
            r n and r m for each n x m matrix
top-k       all-gather of p c (e + 4) N (with indices)  yes
sign        all-gather of p (N / 8 + 4) (with a scale)  yes
one-bit     all-to-all of one rank's signs, then an     for the local gradient and
            all-gather of the signs of the means        for the mean of its shard
==========  ==========================================  ===========================

Messages are rounded up to whole elements and bytes, and shards are padded to equal size. With error
feedback, a rank compresses m = gradient + error and stores m - compress(m) as the next error.

With inter-node compression, each GPU compresses its shard of the node's reduced gradients. An
intra-node all-gather ends the exchange.

PyTorch's PowerSGD hook synchronizes the GPU in every bucket, so it is often faster without overlap.

Source: Seide et al., 1-bit stochastic gradient descent, 2014, for error feedback;
Vogels et al., arXiv:1905.13727 (PowerSGD); Tang et al., arXiv:2102.02888 (one-bit).

Limits: all gradients that are sent together share one scale.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import ceil
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.data_parallel.compression_operators import (
    decode_kernel,
    eager_operators,
    encode_kernels,
    low_rank_gemm,
    orthogonalize_kernel,
    sum_kernels,
)
from rehearsal.simulator.lowering.layers.parameter_tensors import ParamTensor
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.value_types import CAST_COMPRESSIONS
from rehearsal.simulator.primitives.compression.compressed_sizes import Encoding
from rehearsal.simulator.primitives.workload import Message, Pattern, Repeat, SequenceItem
from rehearsal.units import Bytes, Count

_HALF_BYTES: Bytes = 2
_FP32_BYTES: Bytes = 4  # codecs decode and add in fp32
_MIN_COMPRESSION_RATE = 2  # PowerSGD sends a tensor whole unless its factors are this much smaller


class GradBuffer(NamedTuple):
    """Gradients that are compressed together. Only PowerSGD needs their `tensors`."""

    num_elements: Count
    dtype_bytes: Bytes
    tensors: tuple[ParamTensor, ...] = ()


class CompressionRound(NamedTuple):
    """One round of a compressed gradient exchange: kernels, then the messages they feed."""

    kernels: tuple[SequenceItem, ...]
    messages: tuple[Message, ...] = ()


def error_buffer_ratio(sync: SynchronizationSection, num_ranks: Count) -> Count:
    """Return the size of the error-feedback buffers relative to the gradients.

    `num_ranks` is the size of the reduction group, or 1 with a parameter server.
    """
    if sync.compression is None or sync.compression in CAST_COMPRESSIONS:
        return 0.0
    return 1 + 1 / num_ranks if sync.compression == "one-bit" and num_ranks > 1 else 1.0


def build_compression_rounds(
    sync: SynchronizationSection, gradients: GradBuffer, num_ranks: Count
) -> tuple[CompressionRound, ...]:
    """Build the rounds that compress, exchange and finally decompress one GPU's gradients."""
    if sync.compression == "power-sgd":
        return _power_sgd_rounds(gradients, sync.compression_rank)
    if sync.compression == "one-bit":
        return _one_bit_rounds(sync, gradients, num_ranks)
    length, size, _ = gradients
    encoding = get_gradient_encoding(sync)
    encode = compression_kernels(sync, gradients)
    ((pattern, num_bytes),) = encoding.list_collectives(length, size, num_ranks)
    message = _compressed_message("compressed gradients", pattern, num_bytes)
    decode: tuple[SequenceItem, ...]
    if sync.compression in CAST_COMPRESSIONS:
        encode += (eager_operators("division", length, 2 * _HALF_BYTES),)
        decode = (eager_operators("gradient cast back", length, strided=(_HALF_BYTES + size,)),)
    elif sync.compression == "random-k":
        encode += (eager_operators("copy", num_bytes, 2),)
        decode = _decode(sync, gradients), eager_operators("copy", length, _FP32_BYTES + size)
    else:
        zero_and_copy = eager_operators("copy", length, _FP32_BYTES, _FP32_BYTES + size)
        decode = sum_kernels(encoding, length, size, num_ranks), zero_and_copy
    return CompressionRound(encode, (message,)), CompressionRound(decode)


def _one_bit_rounds(
    sync: SynchronizationSection, gradients: GradBuffer, num_ranks: Count
) -> tuple[CompressionRound, ...]:
    """Build the rounds of 1-bit Adam's exchange, whose operators cover all shards at once."""
    shard = GradBuffer(ceil(gradients.num_elements / num_ranks), _FP32_BYTES)
    padded = gradients._replace(num_elements=num_ranks * shard.num_elements)
    length, size, _ = padded
    num_bytes = num_ranks * compressed_bytes(sync, shard)
    decode = _decode(sync, padded)
    add = eager_operators("sum", length, _FP32_BYTES * (1 + 1 / num_ranks))
    return (
        CompressionRound(
            (eager_operators("padding", length, 2 * size), *compression_kernels(sync, padded)),
            (_compressed_message("signs", "all-to-all", num_bytes),),
        ),
        CompressionRound(
            (decode, add, *compression_kernels(sync, shard)),
            (_compressed_message("averaged signs", "all-gather", num_bytes),),
        ),
        CompressionRound((decode, eager_operators("copy", length, _FP32_BYTES + size))),
    )


def make_hierarchical(
    exchange_rounds: Sequence[CompressionRound], grad_bytes: Bytes
) -> tuple[CompressionRound, ...]:
    """Wrap an inter-node gradient exchange in an intra-node reduce-scatter and all-gather.

    `exchange_rounds` cover one GPU's shard, and `grad_bytes` all of its gradients.
    """
    reduce_scatter = Message("intra-node gradients", "reduce-scatter", "shard", grad_bytes)
    all_gather = Message("intra-node gradients", "all-gather", "shard", grad_bytes)
    *earlier_rounds, last_round = (
        CompressionRound(kernels, tuple(replace(message, axis="replicate") for message in messages))
        for kernels, messages in exchange_rounds
    )
    return (
        CompressionRound((), (reduce_scatter,)),
        *earlier_rounds,
        CompressionRound(last_round.kernels, (all_gather,)),
    )


def compressed_bytes(sync: SynchronizationSection, gradients: GradBuffer) -> Bytes:
    """Return the size of one GPU's gradients after compression [B]."""
    if sync.compression in {None, "power-sgd"}:
        return gradients.dtype_bytes * gradients.num_elements
    return get_gradient_encoding(sync).count_bytes(gradients.num_elements, gradients.dtype_bytes)


def get_gradient_encoding(sync: SynchronizationSection) -> Encoding:
    """Return the encoding of a plan that compresses its gradients."""
    assert sync.compression is not None
    return Encoding(sync.compression, sync.compression_share)


def compression_kernels(
    sync: SynchronizationSection, gradients: GradBuffer
) -> tuple[KernelWork, ...]:
    """Return the kernels that compress gradients and update the error buffer."""
    length, size, _ = gradients
    if sync.compression is None:
        return ()
    if sync.compression in CAST_COMPRESSIONS:
        return (eager_operators("gradient cast", length, size + _HALF_BYTES),)
    return (
        eager_operators("error feedback", length, 3 * size),
        *encode_kernels(get_gradient_encoding(sync), length, size),
        _decode(sync, gradients),
        eager_operators("error update", length, size + 2 * _FP32_BYTES, 2 * _FP32_BYTES),
    )


def _decode(sync: SynchronizationSection, gradients: GradBuffer) -> KernelWork:
    length, size, _ = gradients
    return decode_kernel(get_gradient_encoding(sync), length, size)


def _power_sgd_rounds(gradients: GradBuffer, max_rank: int) -> tuple[CompressionRound, ...]:
    """Build the rounds of PyTorch's PowerSGD hook, which approximates each gradient M as P Q^T.

    It orthogonalizes the previous Q, all-reduces P = M Q, orthogonalizes P, and all-reduces
    Q = M^T P. Every matrix has its own kernels.
    """
    length, size, tensors = gradients
    from_q: list[Repeat] = []  # P = M Q
    from_p: list[Repeat] = []  # Q = M^T P
    products: list[Repeat] = []  # M = P Q^T
    copies: list[Repeat] = []
    p_length = q_length = uncompressed_length = 0.0
    for tensor, count in Counter(tensors).items():
        rows, columns = tensor.rows, tensor.columns
        rank = min(max_rank, rows, columns)
        # Tensors whose factors would save too little, such as biases, are all-reduced as they are.
        if _MIN_COMPRESSION_RATE * rank * (rows + columns) >= tensor.elements:
            uncompressed_length += count * tensor.elements
            copies.append(Repeat((eager_operators("copy", tensor.elements, 2 * size),), count))
            continue
        gemm = low_rank_gemm(tensor, rank, size)
        from_q.append(Repeat((orthogonalize_kernel(columns, rank, size), gemm), count))
        from_p.append(Repeat((orthogonalize_kernel(rows, rank, size), gemm), count))
        products.append(Repeat((gemm,), count))
        p_length += count * rank * rows
        q_length += count * rank * columns

    def all_reduce(name: str, num_elements: Count) -> tuple[Message, ...]:
        message = _compressed_message(name, "all-reduce", size * num_elements)
        return (message,) if num_elements else ()

    add_and_clone = eager_operators("error feedback", length, 3 * size, 2 * size)
    pack = eager_operators("cat", uncompressed_length, 2 * size)
    divide = eager_operators("div", uncompressed_length, 2 * size)
    return (
        CompressionRound(
            (add_and_clone, pack, *from_q), all_reduce("vectors", uncompressed_length)
        ),
        CompressionRound((divide, *copies), all_reduce("PowerSGD P", p_length)),
        CompressionRound(tuple(from_p), all_reduce("PowerSGD Q", q_length)),
        CompressionRound((eager_operators("div", q_length, 2 * size), *products)),
        CompressionRound((eager_operators("error update", length, 3 * size),)),
    )


def _compressed_message(name: str, pattern: Pattern, size: Bytes) -> Message:
    return Message(name, pattern, "data", size, is_compressed=True)


def temporary_bytes(sync: SynchronizationSection, gradients: GradBuffer) -> Bytes:
    """Return the dense tensors that are live while gradients are compressed."""
    length, size, _ = gradients
    if sync.compression in CAST_COMPRESSIONS:
        return 0.0
    if sync.compression == "power-sgd":
        return 2 * size * length  # the input's clone, and the new error
    return (size + 2 * _FP32_BYTES) * length  # the sum with the error, and two steps to the next


def message_buffer_bytes(exchange_rounds: Iterable[CompressionRound]) -> Bytes:
    """Return the size of the buffers that an exchange sends and receives.

    Intra-node collectives need no buffer, because they write the gradients in place.
    """
    messages = (message for _, round_messages in exchange_rounds for message in round_messages)
    return sum(message.num_bytes for message in messages if message.axis != "shard")
