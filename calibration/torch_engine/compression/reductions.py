"""Sums over ranks of encoded vectors, which no backend can reduce by itself.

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

from rehearsal.calibration.torch_engine.carried import carried_by
from rehearsal.calibration.torch_engine.compression.codecs import Codec, as_bytes, from_bytes

Steps = Iterator[Any]
Reduction = Callable[[Tensor], Steps]


class Pending:
    """A reduction whose first collective is in flight; `wait` runs the rest.

    All ranks wait at the same point of their program, so they issue the later
    collectives in the same order, as NCCL requires.
    """

    def __init__(self, steps: Steps, carrier: dist.ProcessGroup | None = None) -> None:
        """Start; the ledger omits calls on `carrier`, which the caller counts."""
        self._steps, self._carrier = steps, carrier
        self._work = self._next()

    def wait(self) -> None:
        """Finish the reduction."""
        while self._work is not None:
            self._work.wait()
            self._work = self._next()

    @torch.no_grad()
    def _next(self) -> Any:
        with nullcontext() if self._carrier is None else carried_by(self._carrier):
            return next(self._steps, None)


def by_all_reduce(
    codec: Codec, dtype: torch.dtype, group: dist.ProcessGroup, values: Tensor
) -> Steps:
    """Sum messages that hold values of `dtype` at the same indices on all ranks."""
    sent = from_bytes(codec.encode(values), dtype)
    yield dist.all_reduce(sent, group=group, async_op=True)
    values.copy_(codec.decode(as_bytes(sent), len(values)))


def by_all_gather(codec: Codec, group: dist.ProcessGroup, values: Tensor) -> Steps:
    """Gather all ranks' messages, and add them up on every rank."""
    sent = codec.encode(values)
    gathered = sent.new_empty(group.size() * len(sent))
    yield dist.all_gather_into_tensor(gathered, sent, group=group, async_op=True)
    values.copy_(_decoded_sum(codec, gathered, group.size(), len(values)))


def by_owners(
    first: Sequence[Codec], second: Codec, group: dist.ProcessGroup, values: Tensor
) -> Steps:
    """An all-to-all of encoded chunks, then an all-gather of their encoded sums.

    Sums are taken in fp32, so a value is encoded twice whatever the group's size.
    Source: Tang et al., 1-bit Adam, arXiv:2102.02888, section 6.

    Args:
        first: codec of the chunk for each rank.
        second: codec of this rank's sum.
        group: that sums.
        values: of this rank; padded with zeros to equal chunks.
    """
    ranks = group.size()
    chunks = _equal_chunks(values, ranks)
    length = chunks.shape[1]
    pairs = zip(first, chunks, strict=True)
    sent = torch.cat([codec.encode(chunk) for codec, chunk in pairs])
    received = torch.empty_like(sent)
    yield dist.all_to_all_single(received, sent, group=group, async_op=True)
    own = second.encode(_decoded_sum(second, received, ranks, length))
    yield dist.all_gather_into_tensor(received, own, group=group, async_op=True)
    sums = [second.decode(message, length) for message in received.tensor_split(ranks)]
    values.copy_(torch.cat(sums)[: len(values)])


def between_nodes(across: Reduction, node: dist.ProcessGroup, values: Tensor) -> Steps:
    """Reduce-scatter in the node, reduce each shard across nodes, and all-gather."""
    chunks = _equal_chunks(values, node.size())
    whole, own = chunks.flatten(), torch.empty_like(chunks[0])
    yield dist.reduce_scatter_tensor(own, whole, group=node, async_op=True)
    yield from across(own)
    yield dist.all_gather_into_tensor(whole, own, group=node, async_op=True)
    values.copy_(whole[: len(values)])


def _equal_chunks(values: Tensor, count: int) -> Tensor:
    padded = functional.pad(values, (0, -len(values) % count))
    return padded.view(count, len(padded) // count)


def _decoded_sum(codec: Codec, messages: Tensor, count: int, length: int) -> Tensor:
    total = messages.new_zeros(length, dtype=torch.float32)
    for message in messages.tensor_split(count):
        total += codec.decode(message, length)
    return total
