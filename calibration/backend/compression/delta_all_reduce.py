"""All-reduce parameter deltas in the format of `synchronization.payload`.

Quantized integers cannot be reduced directly: they overflow, and each rank has its own scales. They
are therefore sent quantized and added in fp32.

Source: Jaghouar et al., INTELLECT-1 technical report, arXiv:2412.01152, which uses a
ring and a codebook where this uses two collectives and a scale per block.
"""

from __future__ import annotations

from fractions import Fraction

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.backend.compression.reductions import (
    PendingReduction,
    ReductionSteps,
    average_own_shard,
)
from rehearsal.calibration.backend.measuring.comm_accounting import record_message
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.calibration.backend.timelines.activity_log import (
    is_on_gpu,
    log_join,
    watch,
    watch_on_gpu,
)
from rehearsal.simulator.primitives.compression.arrays import cast
from rehearsal.simulator.primitives.compression.codecs import (
    FLOAT_DTYPES,
    ShardedMessages,
    build_codec,
)
from rehearsal.simulator.primitives.compression.compressed_sizes import INTEGER_BITS, Encoding


def start_payload_all_reduce(
    payload: str | None, workers: ReplicaGroup, devices_per_worker: int, values: Tensor
) -> tuple[Tensor, PendingReduction]:
    """Start all-reducing weight deltas; return the result tensor and a handle to wait on.

    It is recorded as one all-reduce, not counting quantization scales and padding.

    Args:
        payload: The dtype in which values are sent, such as `int8`. None keeps theirs.
        devices_per_worker: Devices whose separate calls are recorded as one all-reduce.
        values: May be overwritten.
    """
    if payload in FLOAT_DTYPES:
        values = cast(values, FLOAT_DTYPES[payload])
    bits = INTEGER_BITS.get(payload or "", 8 * values.element_size())
    num_copies = workers.copies.size() if workers.copies else 1
    num_ranks = devices_per_worker * num_copies * workers.group.size()
    size = devices_per_worker * Fraction(bits * len(values), 8)
    record_message("all-reduce", "data", num_ranks, size)
    join = log_join({"all-reduce": float(size)}, dist.get_process_group_ranks(workers.group))
    watch_work = watch_on_gpu if is_on_gpu(values, workers.group) else watch
    steps = (watch_work(join, work) for work in _all_reduce(payload, workers, values))
    return values, PendingReduction(steps, workers.group)


def _all_reduce(payload: str | None, workers: ReplicaGroup, values: Tensor) -> ReductionSteps:
    group, transport, copies = workers
    shards = values.tensor_split(copies.size() if copies else 1)
    shard = shards[copies.rank() if copies else 0]
    if payload in INTEGER_BITS:
        yield from _sum_integers(Encoding(payload), workers, shard)
    elif transport and transport.handles(group):
        yield transport.start_all_reduce(shard, group)
    else:  # a wait on its future, unlike one on the work, leaves the tensor referenced by NCCL
        yield dist.all_reduce(shard, group=group, async_op=True)
    if copies and transport and transport.handles(copies, "all-gather"):
        yield transport.start_all_gather(values, copies)
    elif copies:  # an all-gather, which Gloo lacks for unequal shards
        sizes = list(map(len, shards)), [len(shard)] * len(shards)
        yield dist.all_to_all_single(
            values, shard.repeat(len(shards)), *sizes, copies, async_op=True
        )


def _sum_integers(encoding: Encoding, workers: ReplicaGroup, values: Tensor) -> ReductionSteps:
    group, transport, _ = workers
    shards = ShardedMessages(encoding, len(values), group.size())
    message = build_codec(encoding).encode(values)
    gathered = message.new_empty(shards.gathered_shape)
    yield from average_own_shard(shards, group, message, gathered)
    if transport and transport.handles(group, "all-gather"):
        yield transport.start_all_gather(gathered.view(-1), group)
    else:
        own = gathered[group.rank()]
        yield dist.all_gather_into_tensor(gathered.view(-1), own, group=group, async_op=True)
    torch.mul(shards.decode_means(gathered), group.size(), out=values)
