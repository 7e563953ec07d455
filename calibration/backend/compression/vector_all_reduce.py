"""Average a compressed vector of a scheme function over the workers."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor
from torch.futures import Future

from rehearsal.calibration.backend.compression.reductions import (
    PendingReduction,
    average_own_shard,
    decode_and_sum,
)
from rehearsal.calibration.backend.compression.tensor_operations import as_bytes
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.simulator.primitives.compression import arrays
from rehearsal.simulator.primitives.compression.codecs import FLOAT_DTYPES, ShardedMessages
from rehearsal.simulator.primitives.compression.compressed_sizes import (
    INTEGER_BITS,
    AveragingPattern,
)
from rehearsal.simulator.primitives.scheme_functions.vector import Vector, count_elements, get_codec


class PendingMean(NamedTuple):
    """An average in progress.

    Fields:
        sizes: The bytes of its collectives, as the ledger counts them.
        decode: Returns the mean once `future` is done.
    """

    future: Future[Tensor]
    sizes: dict[AveragingPattern, int | Fraction]
    decode: Callable[[], Tensor]


def start_mean(
    vector: Vector, transport: GradientTransport, group: dist.ProcessGroup
) -> PendingMean:
    """Queue the collectives that average a compressed vector, whose message stays unchanged."""
    assert vector.encoding is not None
    if vector.encoding.averaging == "by shard":
        return _start_by_shard(vector, transport, group)
    codec = get_codec(vector)
    length = count_elements(vector)
    num_ranks = group.size()
    if vector.encoding.averaging == "gathered":
        gathered = vector.data.new_empty(num_ranks * len(vector.data))
        gathered.tensor_split(num_ranks)[group.rank()].copy_(vector.data)
        return PendingMean(
            transport.start_all_gather(gathered, group),
            {"all-gather": gathered.nbytes},
            lambda: decode_and_sum(codec, gathered, num_ranks, length).div_(num_ranks),
        )
    dtype = FLOAT_DTYPES.get(vector.encoding.method, vector.usage.dtype)
    values = arrays.from_bytes(vector.data, dtype).div_(num_ranks)
    return PendingMean(
        transport.start_all_reduce(values, group),
        {"all-reduce": values.nbytes},
        lambda: codec.decode(as_bytes(values), length),
    )


def _start_by_shard(
    vector: Vector, transport: GradientTransport, group: dist.ProcessGroup
) -> PendingMean:
    assert vector.encoding is not None
    length = count_elements(vector)
    shards = ShardedMessages(vector.encoding, length, group.size())
    gathered = vector.data.new_empty(shards.gathered_shape)
    steps = average_own_shard(shards, group, vector.data, gathered)

    def exchange() -> None:
        PendingReduction(steps).wait()
        transport.all_gather(gathered.view(-1), group)

    future = transport.start("all-reduce", exchange, gathered)
    sizes: dict[AveragingPattern, int | Fraction]
    if vector.encoding.method in INTEGER_BITS:
        sizes = {"all-reduce": Fraction(vector.encoding.bits * length, 8)}
    else:
        sizes = {"all-to-all": gathered.nbytes, "all-gather": gathered.nbytes}
    return PendingMean(future, sizes, lambda: shards.decode_means(gathered))
