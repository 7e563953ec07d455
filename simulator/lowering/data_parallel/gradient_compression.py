"""Gradient compression: the kernels and messages of each method.

An exchange is a series of rounds, each with kernels followed by messages. Each of p ranks has N
elements of e bytes, and c is the fraction that is kept:

==========  ==========================================  ===========================
method      messages                                    error feedback
==========  ==========================================  ===========================
fp16, bf16  all-reduce of 2 N                           no
random-k    all-reduce of c e N (common indices)        yes
power-sgd   all-reduces of r n and of vectors, then     yes
            one of r m, for each n x m matrix
top-k       all-gather of p c (e + 4) N (with indices)  yes
sign        all-gather of p (N / 8 + 4) (with a scale)  yes
one-bit     all-to-all of one rank's signs, then an     for the local gradient and
            all-gather of the signs of the means        for the mean of its shard
==========  ==========================================  ===========================

Messages are rounded up to whole elements and bytes, and shards are padded to equal size. With error
feedback, a rank compresses m = gradient + error and stores m - compress(m) as the next error.

With inter-node compression, each GPU compresses its shard of the node's reduced gradients. An
intra-node all-gather ends the exchange.

Each kernel reads and writes every element once. The exceptions are top-k selection, which makes one
pass per byte of a value, and column-wise Gram-Schmidt.

Source: Seide et al., 1-bit stochastic gradient descent, 2014, for error feedback;
Vogels et al., arXiv:1905.13727, algorithms 1 and 2, and their code
(epfml/powersgd, gradient_reducers.py); Tang et al., arXiv:2102.02888 (one-bit).

Limits: all gradients that are sent together share one scale. The memory of PowerSGD's warm-start
factors is not counted. Libraries that launch a kernel per tensor and rank are slower.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import ceil
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork, memory_kernel
from rehearsal.models.model import Layer
from rehearsal.models.operators import Linear, Split
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.simulator.planning.tables.section_registry import SynchronizationSection
from rehearsal.simulator.planning.tables.value_types import CAST_COMPRESSIONS
from rehearsal.simulator.primitives.workload import Message, Pattern
from rehearsal.topologies.units import Bytes, Count

_HALF_BYTES: Bytes = 2
_INDEX_BYTES: Bytes = 4  # also the size of a scale
_SIGNS_PER_BYTE = 8
_RADIX_PASSES = 4  # top-k selection makes one pass per byte
_NORMALIZE_KERNELS = 5  # square, sum, root, add epsilon, divide
_PROJECTION_KERNELS = 4  # multiply, sum, multiply, subtract


class GradMatrix(NamedTuple):
    """The shape of a gradient matrix on one GPU."""

    rows: Count
    columns: Count

    def row_shard(self, num_devices: Count) -> GradMatrix:
        """Return one GPU's shard of the rows, which has at least one row."""
        return GradMatrix(max(self.rows / num_devices, 1), self.columns)


class GradBuffer(NamedTuple):
    """Gradients that are compressed together.

    `matrices` are the tensors among them that PowerSGD approximates.
    """

    num_elements: Count
    dtype_bytes: Bytes
    matrices: tuple[GradMatrix, ...] = ()


class CompressionRound(NamedTuple):
    """One round of a compressed gradient exchange: kernels, then the messages they feed."""

    kernels: tuple[KernelWork, ...]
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
    grad_bytes = gradients.num_elements * gradients.dtype_bytes
    compressed_size = compressed_bytes(sync, gradients)
    compress_kernels = compression_kernels(sync, gradients)
    match sync.compression:
        case "one-bit":
            shard_size = grad_bytes / num_ranks
            recompress = memory_kernel(
                "1-bit recompression", compressed_size + 8 * shard_size, launches=3
            )
            grad_shard = gradients._replace(num_elements=ceil(gradients.num_elements / num_ranks))
            exchanged_bytes = num_ranks * compressed_bytes(sync, grad_shard)
            all_to_all = _compressed_message("signs", "all-to-all", exchanged_bytes)
            all_gather = _compressed_message("averaged signs", "all-gather", exchanged_bytes)
            return (
                CompressionRound(compress_kernels, (all_to_all,)),
                CompressionRound((recompress,), (all_gather,)),
                CompressionRound(
                    (memory_kernel("1-bit decompression", exchanged_bytes + grad_bytes),)
                ),
            )
        case "top-k" | "sign":
            add_bytes = (
                2 * grad_bytes
                if sync.compression == "sign"
                else sync.compression_share * 2 * grad_bytes
            )
            accumulate_bytes = num_ranks * (compressed_size + add_bytes)
            decompress = memory_kernel(
                "decompress and sum", grad_bytes + accumulate_bytes, launches=1 + num_ranks
            )
            all_gather = _compressed_message(
                "compressed gradients", "all-gather", num_ranks * compressed_size
            )
            first_round = CompressionRound(compress_kernels, (all_gather,))
            return first_round, CompressionRound((decompress,))
    decompress = memory_kernel("gradient decompression", compressed_size + grad_bytes)
    all_reduce = _compressed_message("compressed gradients", "all-reduce", compressed_size)
    return CompressionRound(compress_kernels, (all_reduce,)), CompressionRound((decompress,))


def make_hierarchical(
    exchange_rounds: Sequence[CompressionRound], grad_bytes: Bytes
) -> tuple[CompressionRound, ...]:
    """Wrap an inter-node gradient exchange in an intra-node reduce-scatter and all-gather.

    `exchange_rounds` cover one GPU's shard, and `grad_bytes` all of its gradients.
    """
    reduce_scatter, all_gather = (
        Message("intra-node gradients", pattern, "shard", grad_bytes)
        for pattern in ("reduce-scatter", "all-gather")
    )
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
    num_elements, dtype_bytes = gradients.num_elements, gradients.dtype_bytes
    match sync.compression:
        case "fp16" | "bf16":
            return _HALF_BYTES * num_elements
        case "random-k":
            return dtype_bytes * num_selected_elements(sync, num_elements)
        case "top-k":
            return (dtype_bytes + _INDEX_BYTES) * num_selected_elements(sync, num_elements)
        case "sign" | "one-bit":
            return ceil(num_elements / _SIGNS_PER_BYTE) + _INDEX_BYTES
    return dtype_bytes * num_elements


def num_selected_elements(sync: SynchronizationSection, num_elements: Count) -> int:
    """Return the k of top-k and random-k, at least 1 for a non-empty tensor."""
    return max(round(sync.compression_share * num_elements), min(ceil(num_elements), 1))


def compression_kernels(
    sync: SynchronizationSection, gradients: GradBuffer
) -> tuple[KernelWork, ...]:
    """Return the kernels that compress gradients and update the error buffer."""
    grad_bytes = gradients.num_elements * gradients.dtype_bytes
    compressed_size = compressed_bytes(sync, gradients)
    add_error = memory_kernel("error feedback", 3 * grad_bytes)
    match sync.compression:
        case None:
            return ()
        case "fp16" | "bf16":
            return (memory_kernel("gradient cast", grad_bytes + compressed_size),)
        case "random-k":
            return add_error, memory_kernel("random selection", 3 * compressed_size, launches=2)
        case "top-k":
            select_bytes = (_RADIX_PASSES + 1) * grad_bytes + 2 * compressed_size
            return add_error, memory_kernel("largest", select_bytes, launches=6)
    sign_kernel = memory_kernel("sign compression", 2 * grad_bytes + compressed_size, launches=2)
    return add_error, sign_kernel, memory_kernel("error update", 2 * grad_bytes)


def iter_weight_matrices(
    layer: Layer, tp_size: Count, *, is_tied_copy: bool
) -> Iterator[GradMatrix]:
    """Yield a layer's weights on one TP rank as matrices, with dim 0 as rows.

    With `is_tied_copy`, a tied layer includes its own copy of the embedding table.
    """
    for operator in layer.operators:
        split = operator.split if tp_size > 1 else Split.NONE
        for param in operator_parameter_shapes(operator):
            if len(param.shape) == 1:
                continue
            num_rows, num_columns = param.shape[0], param.elements / param.shape[0]
            if split in {Split.COLUMN, Split.VOCABULARY}:
                yield GradMatrix(num_rows / tp_size, num_columns)
            else:
                yield GradMatrix(num_rows, num_columns / (1 if split is Split.NONE else tp_size))
        if not is_tied_copy or layer.tied_to is None:
            continue
        if isinstance(operator, Linear) and not operator.owns_weight:
            yield GradMatrix(operator.out_features / tp_size, operator.in_features)


def _power_sgd_rounds(
    gradients: GradBuffer, approximation_rank: int
) -> tuple[CompressionRound, ...]:
    """Build PowerSGD's kernels and all-reduces, which approximate each gradient M as P Q^T.

    It all-reduces P = M Q, orthogonalizes P, and all-reduces Q = M^T P.
    """
    dtype_bytes = gradients.dtype_bytes
    grad_bytes = dtype_bytes * gradients.num_elements
    shapes = [(min(approximation_rank, *matrix), *matrix) for matrix in gradients.matrices]
    matrix_bytes = dtype_bytes * sum(n * m for _, n, m in shapes)
    p_bytes = dtype_bytes * sum(r * n for r, n, _ in shapes)
    q_bytes = dtype_bytes * sum(r * m for r, _, m in shapes)
    gemm = KernelWork(
        "PowerSGD GEMM",
        "local",
        2.0 * sum(r * n * m for r, n, m in shapes),
        matrix_bytes + p_bytes + q_bytes,
        launches=len(shapes),
    )
    # Gram-Schmidt normalizes each column and projects it out of the later ones.
    column_bytes = (dtype_bytes * n * r * (r + 1) / 2 for r, n, _ in shapes)
    num_launches = sum(_NORMALIZE_KERNELS * r + _PROJECTION_KERNELS * (r - 1) for r, _, _ in shapes)
    orthogonalize = memory_kernel("Gram-Schmidt", 3 * sum(column_bytes), launches=num_launches)
    # Shards have at least one row, so the matrices can exceed an equal share of the gradients.
    vector_bytes = max(grad_bytes - matrix_bytes, 0.0)
    vector_messages = (
        (_compressed_message("vectors", "all-reduce", vector_bytes),) if vector_bytes else ()
    )
    return (
        CompressionRound(
            (memory_kernel("error feedback", 3 * grad_bytes), gemm),
            (_compressed_message("PowerSGD P", "all-reduce", p_bytes), *vector_messages),
        ),
        CompressionRound(
            (orthogonalize, gemm), (_compressed_message("PowerSGD Q", "all-reduce", q_bytes),)
        ),
        CompressionRound(
            (gemm, memory_kernel("error update", 3 * matrix_bytes, launches=len(shapes)))
        ),
    )


def _compressed_message(name: str, pattern: Pattern, size: Bytes) -> Message:
    return Message(name, pattern, "data", size, is_compressed=True)


def max_received_bytes(exchange_rounds: Iterable[CompressionRound]) -> Bytes:
    """Return the size of the largest receive buffer of an exchange.

    Intra-node collectives need no buffer, because they write the gradients in place.
    """
    messages = (message for _, round_messages in exchange_rounds for message in round_messages)
    return max(message.num_bytes for message in messages if message.axis != "shard")
