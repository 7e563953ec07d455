"""One rank of a collective benchmark: check each operation's result, then time it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.backend.collective_benchmark.task import (
    CollectiveOperation,
    CollectiveRankReport,
    CollectiveTask,
    OperationTiming,
)
from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
    run_collective_algorithm,
)
from rehearsal.calibration.backend.processes.rank_environment import describe_environment
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.devices import get_device
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS

_TEST_DATA_PERIOD = 251  # a prime, and small enough for exact sums in fp32
_GATHER_PATTERNS = {"all-gather", "gather"}
_ROOT_ONLY_PATTERNS = {"reduce", "gather"}


def benchmark_rank(task: CollectiveTask, rank_context: RankContext) -> CollectiveRankReport:
    """Verify and time each collective of the benchmark on this rank."""
    device = get_device(task.device)
    device.set_device(rank_context.device_index)
    # NCCL needs all ranks in a group's first call, which an algorithm may not involve.
    dist.all_reduce(torch.zeros(1, device=task.device))
    measurements = tuple(
        _measure_operation(task, operation, rank_context) for operation in task.operations
    )
    return CollectiveRankReport(measurements, describe_environment(device))


def _measure_operation(
    task: CollectiveTask, operation: CollectiveOperation, rank_context: RankContext
) -> OperationTiming:
    device = get_device(task.device)
    world_size = rank_context.world_size
    order = operation.order or range(world_size)
    rank_context = replace(rank_context, rank=order.index(rank_context.rank))
    num_elements = task.num_elements // (world_size if operation.pattern in _GATHER_PATTERNS else 1)
    make_data = partial(_make_test_data, num_elements, task.device)
    buffer = make_data(rank_context.rank)
    peers = P2PCommunicator(group_ranks=order, rank=rank_context.rank, timeout=None)
    run_collective: Callable[[], Tensor]
    if operation.algorithm is None:
        run_collective = _make_native_call(operation.pattern, buffer, rank_context)
    else:
        algorithm = COLLECTIVE_ALGORITHMS[operation.pattern, operation.algorithm]
        options = operation.options or task.options
        run_collective = partial(
            run_collective_algorithm, algorithm, buffer, peers, world_size, options
        )
    result = run_collective()
    expected = _expected_result(operation.pattern, make_data, rank_context)
    is_checked = expected is not None and not device.is_mock()
    num_wrong = int((result != expected).sum()) if is_checked else None
    # Read the counter now, while it covers exactly one call.
    wire_bytes = task.num_calls * peers.wire_bytes
    del result, expected
    buffer.zero_()  # repeated sums would overflow

    def run_iteration() -> None:
        for _ in range(task.num_calls):
            run_collective()

    iteration_times = []
    for iteration_index in range(task.warm_up + task.iterations):
        rank_context.report_progress(f"{operation.pattern}, iteration {iteration_index}")
        device.synchronize()
        dist.barrier()
        iteration_times.append(device.measure_time(run_iteration))
    return OperationTiming(tuple(iteration_times[task.warm_up :]), num_wrong, wire_bytes)


def _make_test_data(count: int, device: str, rank: int) -> Tensor:
    one_period = torch.arange(_TEST_DATA_PERIOD, device=device, dtype=torch.float32) + rank
    return one_period.repeat(-(-count // _TEST_DATA_PERIOD))[:count]


def _make_native_call(
    pattern: str, buffer: Tensor, rank_context: RankContext
) -> Callable[[], Tensor]:
    """Bind torch's collective to preallocated buffers; rank 0 is the root."""
    world_size = rank_context.world_size
    is_root = rank_context.rank == 0
    result = buffer
    # The default is an all-reduce. Like reduce and broadcast, it leaves its result in `buffer`.
    call = partial(dist.all_reduce, buffer)
    match pattern:
        case "reduce":
            call = partial(dist.reduce, buffer, 0)
        case "broadcast":
            call = partial(dist.broadcast, buffer, 0)
        case "all-to-all":
            result = torch.empty_like(buffer)
            call = partial(dist.all_to_all_single, result, buffer)
        case "reduce-scatter":
            result = buffer.new_empty(len(buffer) // world_size)
            call = partial(dist.reduce_scatter_tensor, result, buffer)
        case "scatter":
            result = buffer.new_empty(len(buffer) // world_size)
            blocks = list(buffer.tensor_split(world_size)) if is_root else None
            call = partial(dist.scatter, result, blocks, 0)
        case "all-gather":
            result = buffer.new_empty(len(buffer) * world_size)
            call = partial(dist.all_gather_into_tensor, result, buffer)
        case "gather":
            result = buffer.new_empty(len(buffer) * world_size)
            blocks = list(result.tensor_split(world_size)) if is_root else None
            call = partial(dist.gather, buffer, blocks, 0)

    def run_collective() -> Tensor:
        call()
        return result

    return run_collective


def _expected_result(
    pattern: str, make_data: Callable[[int], Tensor], rank_context: RankContext
) -> Tensor | None:
    """Compute locally what a collective must return on this rank; None if undefined."""
    if pattern in _ROOT_ONLY_PATTERNS and rank_context.rank:
        return None
    ranks = range(rank_context.world_size)

    def local_block(values: Tensor) -> Tensor:
        return values.tensor_split(rank_context.world_size)[rank_context.rank]

    match pattern:
        case "all-reduce" | "reduce" | "reduce-scatter":
            total = rank_context.world_size * make_data(0) + sum(ranks)
            return local_block(total) if pattern == "reduce-scatter" else total
        case "broadcast":
            return make_data(0)
        case "scatter":
            return local_block(make_data(0))
        case "all-gather" | "gather":
            return torch.cat([make_data(rank) for rank in ranks])
        case "all-to-all":
            return torch.cat([local_block(make_data(rank)).clone() for rank in ranks])
    return None
