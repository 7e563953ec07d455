"""One rank of a collective benchmark: check each operation's result, then time it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.torch_engine.collective_benchmark.task import (
    Benchmark,
    Operation,
    RankReport,
    Timed,
)
from rehearsal.calibration.torch_engine.collectives import Peers, perform
from rehearsal.calibration.torch_engine.processes.rank import Member
from rehearsal.simulator.cost_models.collectives.table import TABLE

_PERIOD = 251  # of the test data: a prime, and small enough for exact sums in fp32
_GATHERING = {"all-gather", "gather"}
_ONLY_AT_ROOT = {"reduce", "gather"}


def benchmark(task: Benchmark, member: Member) -> RankReport:
    """Measure all operations on this rank."""
    device = device_of(task.device)
    device.select(member.number_in_node)
    # NCCL needs all ranks in a group's first call, which an algorithm may not involve.
    dist.all_reduce(torch.zeros(1, device=task.device))
    measured = tuple(_measure(task, each, member) for each in task.operations)
    names = {"device": device.name(), "backend": str(dist.get_backend())}
    return RankReport(measured, names | device.versions())


def _measure(task: Benchmark, operation: Operation, member: Member) -> Timed:
    device, ranks = device_of(task.device), member.size
    count = task.elements // ranks if operation.pattern in _GATHERING else task.elements
    data = partial(_data, count, task.device)
    buffer = data(member.rank)
    peers = Peers(members=range(ranks), place=member.rank, patience=None)
    call: Callable[[], Tensor]
    if operation.algorithm is None:
        call = _native(operation.pattern, buffer, member)
    else:
        row = TABLE[operation.pattern, operation.algorithm]
        call = partial(perform, row, buffer, peers, ranks, task.options)
    result, expected = call(), _expected(operation.pattern, data, member)
    wrong = None if expected is None else int((result != expected).sum())
    wire_bytes = task.calls * peers.wire_bytes
    del result, expected
    buffer.zero_()  # repeated sums would overflow

    def iteration() -> None:
        for _ in range(task.calls):
            call()

    times = []
    for number in range(task.warm_up + task.iterations):
        member.tell(f"{operation.pattern}, iteration {number}")
        device.synchronize()
        dist.barrier()
        times.append(device.timed(iteration))
    return Timed(tuple(times[task.warm_up :]), wrong, wire_bytes)


def _data(count: int, device: str, rank: int) -> Tensor:
    cycle = torch.arange(_PERIOD, device=device, dtype=torch.float32) + rank
    return cycle.repeat(-(-count // _PERIOD))[:count]


def _native(pattern: str, buffer: Tensor, member: Member) -> Callable[[], Tensor]:
    """A call of torch's collective on preallocated buffers; rank 0 is the root."""
    ranks, is_root = member.size, member.rank == 0
    result, call = buffer, partial(dist.all_reduce, buffer)
    match pattern:
        case "reduce":
            call = partial(dist.reduce, buffer, 0)
        case "broadcast":
            call = partial(dist.broadcast, buffer, 0)
        case "all-to-all":
            result = torch.empty_like(buffer)
            call = partial(dist.all_to_all_single, result, buffer)
        case "reduce-scatter":
            result = buffer.new_empty(len(buffer) // ranks)
            call = partial(dist.reduce_scatter_tensor, result, buffer)
        case "scatter":
            result = buffer.new_empty(len(buffer) // ranks)
            blocks = list(buffer.tensor_split(ranks)) if is_root else None
            call = partial(dist.scatter, result, blocks, 0)
        case "all-gather":
            result = buffer.new_empty(len(buffer) * ranks)
            call = partial(dist.all_gather_into_tensor, result, buffer)
        case "gather":
            result = buffer.new_empty(len(buffer) * ranks)
            blocks = list(result.tensor_split(ranks)) if is_root else None
            call = partial(dist.gather, buffer, blocks, 0)

    def run() -> Tensor:
        call()
        return result

    return run


def _expected(pattern: str, data: Callable[[int], Tensor], member: Member) -> Tensor | None:
    """This rank's result, computed without communication; None if it is undefined."""
    if pattern in _ONLY_AT_ROOT and member.rank:
        return None
    ranks = range(member.size)

    def block(values: Tensor) -> Tensor:
        return values.tensor_split(member.size)[member.rank]

    match pattern:
        case "all-reduce" | "reduce" | "reduce-scatter":
            total = member.size * data(0) + sum(ranks)
            return block(total) if pattern == "reduce-scatter" else total
        case "broadcast":
            return data(0)
        case "scatter":
            return block(data(0))
        case "all-gather" | "gather":
            return torch.cat([data(rank) for rank in ranks])
        case "all-to-all":
            return torch.cat([block(data(rank)).clone() for rank in ranks])
    return None
