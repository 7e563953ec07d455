"""The PyTorch operators that compression launches, as kernels.

The 16-bit casts and PowerSGD follow PyTorch's DDP communication hooks with their default options.
PyTorch has no other hooks, so the rest follows the eager codecs of this package's real backend.
Each operator reads its inputs and writes its output once, unless a comment says otherwise.

Source: torch 2.13, distributed/algorithms/ddp_comm_hooks/ (default_hooks.py, powerSGD_hook.py).

Limits: libraries with fused kernels are faster. The codecs' extra casts of 16-bit gradients are
not counted, nor are the backend's rescaling and overflow guards around the hooks.
"""

from __future__ import annotations

from rehearsal.models.elementwise.memory_passes import MemoryPass
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.layers.parameter_tensors import ParamTensor
from rehearsal.simulator.primitives.compression.compressed_sizes import (
    FLOAT_BITS,
    INTEGER_BITS,
    SIGN_METHODS,
    Encoding,
)
from rehearsal.simulator.primitives.workload import Repeat, SequenceItem
from rehearsal.units import Bytes, Count


def eager_operators(
    name: str, num_elements: Count, *streamed: Bytes, strided: tuple[Bytes, ...] = ()
) -> KernelWork:
    """Return consecutive memory-bound operators, given the bytes per element of each.

    The `strided` operators broadcast or mix dtypes.
    """
    return KernelWork(
        name,
        "memory",
        0.0,
        num_elements * sum((*streamed, *strided)),
        launches=len(streamed) + len(strided),
        passes=tuple(MemoryPass("strided", num_elements * size, num_elements) for size in strided),
        is_compression=True,
    )


def encode_kernels(encoding: Encoding, num_elements: Count, size: Bytes) -> tuple[KernelWork, ...]:
    """Return the operators that encode values of `size` bytes."""
    method, share = encoding
    if method == "fp32" and size == 4:
        return ()
    if method in FLOAT_BITS:
        return (eager_operators("cast", num_elements, size + encoding.bits / 8),)
    if method in INTEGER_BITS:
        # pad, abs, amax, div, clamp, round, add, cat; then div, and the cast to bytes
        rounding = 8, 8, 4, 0, 0, 8, 8, encoding.bits / 4
        quantize = eager_operators("quantization", num_elements, *rounding, strided=(8, 5))
        if method == "int8":
            return (quantize,)
        # pad, arange; shift, sum
        return quantize, eager_operators("packing", num_elements, 2, 0, strided=(2, 3 / 2))
    if method == "random-k":  # arange, remainder, index
        return (eager_operators("random selection", share * num_elements, 8, 16, 8 + 2 * size),)
    if method == "top-k":
        # For each byte of a value, torch.topk counts the digits and launches two small kernels.
        # It then scans the counts and gathers (aten/src/ATen/native/cuda/TensorTopK.cu).
        digit_counts = (size, 0, 0) * int(size)
        topk = (*digit_counts, 0, 0, 0, 0, size + share * (8 + size))
        pack = 8 + 2 * size, 12, 2 * (4 + size)  # index, int, cat
        return (
            eager_operators("magnitudes", num_elements, 2 * size),
            eager_operators("top-k selection", num_elements, *topk),
            eager_operators("top-k packing", share * num_elements, *pack),
        )
    streamed = 8, 4, 0, size + 1, 2, 0, 1 / 4  # abs, sum, div, ge, pad, arange, cat
    strided = 2, 2, 9 / 8  # the cast to bytes, shift, sum
    return (eager_operators("sign packing", num_elements, *streamed, strided=strided),)


def decode_kernel(encoding: Encoding, num_elements: Count, size: Bytes) -> KernelWork:
    """Return the operators that decode one message into a dense fp32 vector."""
    method, share = encoding
    if method == "fp32":
        return eager_operators("copy", num_elements, 8)
    if method in FLOAT_BITS:  # clone; cast
        return eager_operators("cast back", num_elements, 4, strided=(6,))
    if method == "int8":  # clone, pad, sub; cast, mul
        return eager_operators("dequantization", num_elements, 0, 2, 8, strided=(5, 8))
    if method == "int4":  # also arange, and; shift
        return eager_operators("dequantization", num_elements, 0, 2, 8, 0, 2, strided=(5, 8, 3 / 2))
    if method in SIGN_METHODS:  # clone, arange, and, sub; shift, mul, mul
        return eager_operators("sign unpacking", num_elements, 0, 0, 2, 8, strided=(9 / 8, 5, 8))
    # arange and remainder, or a clone of the indices; then a clone of the values and index_put
    sparse = (8, 16, 2 * size, 16) if method == "random-k" else (8, 2 * size, 12)
    return eager_operators("scatter", num_elements, 4, *(share * each for each in sparse))


def sum_kernels(encoding: Encoding, num_elements: Count, size: Bytes, num_ranks: Count) -> Repeat:
    """Return the operators that decode and add the messages of an all-gather."""
    decode = decode_kernel(encoding, num_elements, size)
    add = eager_operators("sum", num_elements, 12)
    return Repeat((decode, add), num_ranks)


def average_kernels(
    encoding: Encoding, num_elements: Count, size: Bytes, num_ranks: Count
) -> tuple[SequenceItem, ...]:
    """Return the operators that turn the ranks' messages into their dense mean."""
    num_bytes = encoding.count_bytes(num_elements, size)
    if encoding.averaging == "gathered":
        return (
            eager_operators("copy", num_bytes, 2),
            sum_kernels(encoding, num_elements, size, num_ranks),
            eager_operators("division", num_elements, 4, 8),  # zeros, div
        )
    decode = decode_kernel(encoding, num_elements, size)
    # A clone and a division, or the pad and cat that cut the shards.
    copy = eager_operators("copy", num_bytes, 2, 2)
    if encoding.averaging == "in transit":
        return copy, decode
    # mean, a fill of the padding, and the copy of the encoded mean
    mean = eager_operators(
        "mean", num_elements / num_ranks, 4 * num_ranks + 4, 0, encoding.bits / 4
    )
    kernels = [copy, decode, mean, *encode_kernels(encoding, num_elements / num_ranks, 4), decode]
    if encoding.method in INTEGER_BITS:  # pads the scales, and drops each shard's padding
        kernels.append(eager_operators("copy", num_elements, 0, 8))
    return tuple(kernels)


def count_temporary_bytes(encoding: Encoding, size: Bytes) -> dict[str, Bytes]:
    """Return the peak bytes per element to `encode`, `decode` and `average`, beside the messages.

    The last two include their result, and its cast from fp32 to `size` bytes.
    """
    method, share = encoding
    is_narrow = size < 4
    if method in INTEGER_BITS:
        encode = 8 - encoding.bits / 8  # the blocks and their magnitudes, before the message exists
        decode = 5.0  # the codes and their cast
    elif method in SIGN_METHODS:
        encode = 8 if is_narrow else 4  # the cast to fp32, and the magnitudes
        decode = 8  # two operators from bits to values
    elif method in FLOAT_BITS:
        encode = 0
        decode = 4 if method == "fp32" else 6  # the message's clone, and its cast
    elif method == "top-k":
        encode = size + share * 8  # the magnitudes, and int64 indices
        decode = 4 + share * 16  # the message's clone, and int64 indices
    else:
        encode = share * 16  # the indices and their remainders
        decode = 4 + share * 12
    average = decode
    if encoding.averaging == "gathered":  # the running sum
        average += 4
    elif encoding.averaging == "by shard":  # the shards, and their copy without padding
        average = 8
    cast = 4 + size if is_narrow else 0
    return {"encode": encode, "decode": max(decode, cast), "average": max(average, cast)}


def orthogonalize_kernel(length: Count, rank: Count, size: Bytes) -> KernelWork:
    """Return PowerSGD's orthogonalization of `rank` columns, each of `length` elements.

    Source: torch.linalg.qr takes 110, 116, 179 and 259 us for 4, 8, 32 and 64 columns, almost
    whatever their length (pytorch/pytorch #76673; flagos-ai/FlagGems #5586). That is the time of
    ten launches, and one more for every four columns.
    """
    if rank > 2 and size > 2:
        # geqrf and orgqr each apply every reflector to the remaining columns.
        num_bytes = 2 * size * length * rank * (rank + 1)
        launches = 10 + rank / 4
        return KernelWork("QR", "memory", 0.0, num_bytes, launches=launches, is_compression=True)
    columns: list[Count] = []
    for num_later in reversed(range(int(rank))):
        columns += 1, 2  # norm, div
        if num_later:  # mul, sum, mul, sub
            columns += 1 + 2 * num_later, num_later, 1 + num_later, 3 * num_later
    return eager_operators("Gram-Schmidt", size * length, *columns)


def low_rank_gemm(matrix: ParamTensor, rank: Count, size: Bytes) -> KernelWork:
    """Return one of PowerSGD's three GEMMs, which all touch the matrix and both of its factors."""
    num_bytes = size * (matrix.elements + rank * (matrix.rows + matrix.columns))
    flop = 2.0 * rank * matrix.elements
    return KernelWork(
        "PowerSGD GEMM", "local", flop, num_bytes, is_fp32=size > 2, is_compression=True
    )
