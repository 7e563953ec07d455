"""A tensor collective and the product that needs or feeds it, chunk by chunk.

Under sequence parallelism each of t tensor ranks holds one chunk of the tokens. A
product of gathered chunks can begin with the rank's own, while the others come in; a
product whose outputs are scattered ends with the rank's own, while the others leave.
With g the product of the rank's own chunk, G that of the others and m the whole
collective, whose chunks are taken to be equally long under way,

    T = g + max(G, m)

That is one chunk's product before or after the collective, and all others beside it,
so engines, ledger and networks read nothing new. The others are one product: chunks are
issued on several streams, so that one fills the last wave of the one before.

Limits: torch first copies a rank's own chunk to where others read it, and waits for all
before and after, which is not counted. Chunks are taken to travel as fast as the
library's own collective; copy engines may be slower, and would not slow kernels as the
profile says of messages. Nor are units set aside for messages, of which Transformer
Engine's chunked reduce-scatter takes 16 to 24 of 132.

Source: Wang et al., ASPLOS 2023 (doi 10.1145/3567955.3567959), the idea only, from
memory; streams, TransformerEngine v0.8, pytorch/csrc/comm_gemm_overlap.h
(`split_overlap_ag`, `split_overlap_rs`); derived above.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, SequenceItem

GemmBuilder = Callable[[ShardSpec], tuple[KernelWork, ...]]


def async_all_gather_gemm(
    message: Message, gemm: GemmBuilder, shard: ShardSpec
) -> list[SequenceItem]:
    """Overlap an all-gather with the GEMM that reads its result."""
    return [
        OverlappedMessage(message, _remote_chunks_gemm(gemm, shard)),
        *_local_chunk_gemm(gemm, shard),
    ]


def async_gemm_reduce_scatter(
    message: Message, gemm: GemmBuilder, shard: ShardSpec
) -> list[SequenceItem]:
    """Overlap a GEMM with the reduce-scatter of its output.

    A final kernel reads the t partial outputs of the local chunk and writes their sum.
    """
    bytes_accessed = message.bytes_accessed * (shard.tp_size + 1) / shard.tp_size
    sum_kernel = memory_kernel(f"{message.name} sum", bytes_accessed)
    return [
        *_local_chunk_gemm(gemm, shard),
        OverlappedMessage(message, _remote_chunks_gemm(gemm, shard)),
        sum_kernel,
    ]


def _local_chunk_gemm(gemm: GemmBuilder, shard: ShardSpec) -> tuple[KernelWork, ...]:
    return gemm(replace(shard, samples=shard.samples / shard.tp_size))


def _remote_chunks_gemm(gemm: GemmBuilder, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the GEMM of all remote chunks, with one launch per chunk."""
    num_remote_chunks = shard.tp_size - 1
    kernels = gemm(replace(shard, samples=shard.samples * num_remote_chunks / shard.tp_size))
    return tuple(
        replace(kernel, launches=kernel.launches * num_remote_chunks) for kernel in kernels
    )
