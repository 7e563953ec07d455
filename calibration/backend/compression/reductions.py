"""All-reduce algorithms for encoded vectors, which no backend can reduce itself.

A reduction is a generator that works in place and yields each collective it starts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional

from rehearsal.calibration.backend.compression.tensor_operations import as_bytes, from_bytes
from rehearsal.calibration.backend.measuring.comm_accounting import as_transport_group
from rehearsal.simulator.primitives.compression.codecs import Codec, ShardedMessages

ReductionSteps = Iterator[Any]
Reduction = Callable[[Tensor], ReductionSteps]


class PendingReduction:
    """A multi-collective all-reduce in progress; `wait` runs the remaining collectives.

    All ranks wait at the same point of their program, so they issue the later
    collectives in the same order, as NCCL requires.
    """

    def __init__(
        self, steps: ReductionSteps, transport_group: dist.ProcessGroup | None = None
    ) -> None:
        """Start the first collective; those on `transport_group` are recorded by the caller."""
        self._steps = steps
        self._transport_group = transport_group
        self._work = self._advance()

    def wait(self) -> None:
        """Run the remaining collectives, and wait until the sum is complete."""
        while self._work is not None:
            self._work.wait()
            self._work = self._advance()

    @torch.no_grad()
    def _advance(self) -> Any:
        group = self._transport_group
        with nullcontext() if group is None else as_transport_group(group):
            return next(self._steps, None)


def sum_by_all_reduce(
    codec: Codec, dtype: torch.dtype, group: dist.ProcessGroup, values: Tensor
) -> ReductionSteps:
    """All-reduce compressed `values`, whose codec keeps the same indices on every rank."""
    message = from_bytes(codec.encode(values), dtype)
    yield dist.all_reduce(message, group=group, async_op=True)
    values.copy_(codec.decode(as_bytes(message), len(values)))


def sum_by_all_gather(codec: Codec, group: dist.ProcessGroup, values: Tensor) -> ReductionSteps:
    """Sum `values` over ranks by all-gathering their compressed forms and adding locally."""
    message = codec.encode(values)
    gathered = message.new_empty(group.size() * len(message))
    yield dist.all_gather_into_tensor(gathered, message, group=group, async_op=True)
    values.copy_(decode_and_sum(codec, gathered, group.size(), len(values)))


def sum_by_all_to_all(
    chunk_codecs: Sequence[Codec], sum_codec: Codec, group: dist.ProcessGroup, values: Tensor
) -> ReductionSteps:
    """Run an all-to-all of encoded chunks, then an all-gather of their encoded sums.

    Sums are taken in fp32, so a value is encoded twice regardless of the group's size.

    Source: Tang et al., 1-bit Adam, arXiv:2102.02888, section 6.
    """
    world_size = group.size()
    chunks = _pad_and_chunk(values, world_size)
    chunk_length = chunks.shape[1]
    codec_chunk_pairs = zip(chunk_codecs, chunks, strict=True)
    send_buffer = torch.cat([codec.encode(chunk) for codec, chunk in codec_chunk_pairs])
    received = torch.empty_like(send_buffer)
    yield dist.all_to_all_single(received, send_buffer, group=group, async_op=True)
    encoded_sum = sum_codec.encode(decode_and_sum(sum_codec, received, world_size, chunk_length))
    # The receive buffer has been decoded and has the right size, so it is reused.
    yield dist.all_gather_into_tensor(received, encoded_sum, group=group, async_op=True)
    chunk_sums = [
        sum_codec.decode(message, chunk_length) for message in received.tensor_split(world_size)
    ]
    values.copy_(torch.cat(chunk_sums)[: len(values)])


def sum_signs(
    chunk_codec: Codec, sum_codec: Codec, group: dist.ProcessGroup, values: Tensor
) -> ReductionSteps:
    """Run `sum_by_all_to_all` with codecs that take all chunks at once, as the rows of a matrix.

    The number of kernels then does not grow with the group.
    """
    chunks = _pad_and_chunk(values, group.size())
    messages = chunk_codec.encode(chunks)
    received = torch.empty_like(messages)
    yield dist.all_to_all_single(received, messages, group=group, async_op=True)
    encoded_sum = sum_codec.encode(sum_codec.decode(received, chunks.shape[1]).sum(0))
    yield dist.all_gather_into_tensor(received.view(-1), encoded_sum, group=group, async_op=True)
    values.copy_(sum_codec.decode(received, chunks.shape[1]).flatten()[: len(values)])


def average_own_shard(
    shards: ShardedMessages, group: dist.ProcessGroup, message: Tensor, gathered: Tensor
) -> ReductionSteps:
    """Write the encoded mean of this rank's shard to its row of `gathered`, for an all-gather."""
    pieces = shards.split(message)
    received = torch.empty_like(pieces)
    yield dist.all_to_all_single(received, pieces, group=group, async_op=True)
    gathered[group.rank()].copy_(shards.encode_mean(received, group.rank()))


def sum_hierarchically(
    inter_node_reduction: Reduction, node_group: dist.ProcessGroup, values: Tensor
) -> ReductionSteps:
    """Reduce-scatter in the node, reduce each shard across nodes, and all-gather."""
    chunks = _pad_and_chunk(values, node_group.size())
    padded = chunks.flatten()
    shard = torch.empty_like(chunks[0])
    yield dist.reduce_scatter_tensor(shard, padded, group=node_group, async_op=True)
    yield from inter_node_reduction(shard)
    yield dist.all_gather_into_tensor(padded, shard, group=node_group, async_op=True)
    values.copy_(padded[: len(values)])


def _pad_and_chunk(values: Tensor, num_chunks: int) -> Tensor:
    padded = functional.pad(values, (0, -len(values) % num_chunks))
    return padded.view(num_chunks, len(padded) // num_chunks)


def decode_and_sum(codec: Codec, messages: Tensor, num_messages: int, length: int) -> Tensor:
    """Return the fp32 sum of the vectors that the equal parts of `messages` encode."""
    total = messages.new_zeros(length, dtype=torch.float32)
    for message in messages.tensor_split(num_messages):
        total += codec.decode(message, length)
    return total
