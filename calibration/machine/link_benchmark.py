"""Benchmark collectives and sends within and between nodes, on NCCL or Gloo.

Without a launcher there is one rank per local GPU, or two CPU ranks. Under torchrun or srun, the
launched ranks are used: first those of one node, then all.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.calibration.machine.core_speed import ReferenceKernel
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.gpus import assign_gpus, select_gpu_backend
from rehearsal.calibration.torch_engine.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.torch_engine.processes.rank_loop import RankContext, new_group
from rehearsal.calibration.torch_engine.processes.rank_placement import local_slots
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.topologies.units import Bytes, Seconds, parse_quantity

_MIN_MESSAGE_BYTES = int(parse_quantity("1 KiB", "B"))
CPU_MESSAGE_SIZES = tuple(_MIN_MESSAGE_BYTES * 2**power for power in (0, 6, 8, 10, 12, 14))
GPU_MESSAGE_SIZES = tuple(_MIN_MESSAGE_BYTES * 4**power for power in range(11))  # up to 1 GiB
PATTERNS = ("send", "all-reduce", "all-gather", "reduce-scatter")
TIMEOUT: Seconds = 120.0
_WARMUP_ROUNDS = 2
_MIN_ROUNDS, _MAX_ROUNDS = 9, 101
_GLOO_TIME_BUDGET: Seconds = 15.0  # for rounds beyond the minimum
_CALLS_PER_SAMPLE = 10  # on a GPU, as in nccl-tests
_GLOO_CALLS_PER_SAMPLE = 4
_KERNEL_TIME_RANGE = (1e-3, 5e-3)  # between two collectives on a CPU [s]
_MAX_LAUNCH_TIME: Seconds = 500e-6  # of one collective
_DTYPE_BYTES = torch.float32.itemsize


class CollectiveTiming(NamedTuple):
    """One timed collective, or a send from the first rank to the last.

    Fields:
        size: Message size in NCCL's convention [B].
        time: Average time of the slowest rank [s].
        ranks, nodes: The numbers of participating ranks and nodes.
    """

    backend: str
    pattern: str
    size: int
    time: Seconds
    ranks: int = 2
    nodes: int = 1


class LinkBenchmarkResults(NamedTuple):
    """The results of the link benchmark.

    Fields:
        timings: Ordered by group, pattern and size.
        memory_overhead: GPU memory held by the CUDA context and NCCL afterwards [B].
    """

    timings: Sequence[CollectiveTiming] = ()
    memory_overhead: Bytes = 0.0


class RankGroup(NamedTuple):
    """Ranks that are benchmarked together."""

    ranks: Sequence[int]
    num_nodes: int


def build_rank_groups(device: str, world: LaunchedWorld | None) -> list[RankGroup]:
    """Return the first node's ranks, then all ranks, skipping trivial groups.

    Raises:
        UnrunnableError: The nodes have different numbers of ranks.
    """
    local_nodes = [""] * (2 if device == "cpu" else get_device(device).device_count())
    node_by_rank = world.nodes if world else local_nodes
    ranks_per_node = {node_by_rank.count(node) for node in node_by_rank}
    if len(ranks_per_node) > 1:
        raise UnrunnableError(
            f"the nodes have {min(ranks_per_node)} to {max(ranks_per_node)} ranks; start the same"
            " number on each"
        )
    first_node_ranks = [rank for rank, node in enumerate(node_by_rank) if node == node_by_rank[0]]
    intra_node = [RankGroup(first_node_ranks, 1)] if len(first_node_ranks) > 1 else []
    all_ranks = RankGroup(range(len(node_by_rank)), len(set(node_by_rank)))
    return [*intra_node, all_ranks] if all_ranks.num_nodes > 1 else intra_node


def benchmark_links(
    device: str,
    sizes: Sequence[int] = (),
    world: LaunchedWorld | None = None,
    *,
    is_quick: bool = True,
) -> LinkBenchmarkResults:
    """Time each collective and message size; empty with one rank, or on ranks other than 0.

    Args:
        is_quick: Whether CPUs time a few bare calls, as GPUs do. That understates Gloo's cost.

    Raises:
        UnrunnableError: Launched ranks share a GPU.
        RankError: A rank failed.
    """
    groups = build_rank_groups(device, world)
    if not groups:
        return LinkBenchmarkResults()
    sizes = sizes or (CPU_MESSAGE_SIZES if device == "cpu" else GPU_MESSAGE_SIZES)
    budget = _GLOO_TIME_BUDGET if device == "cpu" and not is_quick else 0.0
    task, ranks = partial(benchmark_on_rank, device, groups, sizes, budget=budget), groups[-1].ranks
    backend = "gloo" if device == "cpu" else select_gpu_backend(assign_gpus(ranks, world))
    if world is not None:
        rank_results = world.run(task, backend)
    else:
        timeouts = WorldTimeouts(collective=TIMEOUT)
        with LocalWorld(local_slots(len(ranks)), timeouts=timeouts) as local_world:
            rank_results = local_world.run(task, backend=backend)
    if not rank_results:
        return LinkBenchmarkResults()
    slowest_timings: dict[CollectiveTiming, CollectiveTiming] = {}
    for timing in (timing for rank_result in rank_results for timing in rank_result.timings):
        # With the time zeroed, all ranks' rows of one case are equal.
        benchmark_case = timing._replace(time=0.0)
        slowest_timings[benchmark_case] = max(slowest_timings.get(benchmark_case, timing), timing)
    # The first GPU also holds the context of the process that started the ranks.
    return LinkBenchmarkResults(list(slowest_timings.values()), rank_results[-1].memory_overhead)


def benchmark_on_rank(
    device: str,
    groups: Sequence[RankGroup],
    sizes: Sequence[int],
    context: RankContext,
    budget: Seconds = 0.0,
) -> LinkBenchmarkResults:
    """Run this rank's side of the link benchmark."""
    hardware, timings = get_device(device), []
    hardware.set_device(context.device_index)
    reduce_timing_noise()  # as in real runs: Gloo allocates buffers in every call
    for ranks, num_nodes in groups:
        # Every rank must create the group, including those that are not in it.
        group, group_size = new_group(list(ranks)), len(ranks)
        if context.rank in ranks:
            lengths = [max(1, size // _DTYPE_BYTES // group_size) for size in sizes]
            shards = [torch.zeros(length, device=device) for length in lengths]
            buffers = [(shard, shard.repeat(group_size)) for shard in shards]
            cases = list(product(PATTERNS, buffers))
            calls = [_make_collective_fn(name, shard, full, group) for name, (shard, full) in cases]
            times = _time_in_rounds(calls, device, group, context, budget)
            timings += [
                CollectiveTiming(hardware.backend, name, full.nbytes, mean, group_size, num_nodes)
                for (name, (_, full)), mean in zip(cases, times, strict=True)
            ]
        dist.barrier()
    return LinkBenchmarkResults(timings, hardware.memory_overhead())


def _time_in_rounds(
    calls: Sequence[Callable[[], object]],
    device: str,
    group: dist.ProcessGroup,
    context: RankContext,
    budget: Seconds,
) -> list[Seconds]:
    """Return the average time of each call, taking one sample of each per round [s].

    Gloo's speed depends on the cores on which its threads wake up, and a placement can last for
    many calls. Rounds therefore continue for `budget` seconds.
    """
    deadline = time.monotonic() + budget
    rounds: list[list[Seconds]] = []
    time_call = partial(_time_collective, device=device)
    if budget:
        time_call = partial(
            _time_between_kernels, kernel=ReferenceKernel(), rng=np.random.default_rng(0)
        )
    for index in range(-_WARMUP_ROUNDS, _MAX_ROUNDS):
        # All ranks must stop in the same round.
        is_late = torch.tensor(float(time.monotonic() > deadline))
        dist.all_reduce(is_late, group=group)
        if index >= _MIN_ROUNDS and is_late:
            break
        context.report_progress(f"round {len(rounds)} of the link benchmark")
        rounds.append([time_call(call, group) for call in calls])
    return [trimmed_mean(times) for times in zip(*rounds[_WARMUP_ROUNDS:], strict=True)]


def _time_between_kernels(
    call: Callable[[], object],
    group: dist.ProcessGroup,
    kernel: ReferenceKernel,
    rng: np.random.Generator,
) -> Seconds:
    """Return the time that a Gloo call adds to a series of kernels [s].

    Gloo's threads compete with the kernels for cores, and often wait a scheduler tick for one. A
    small collective then takes several times as long as after a barrier on idle cores.
    """
    dist.barrier(group)
    start, kernel_time = time.perf_counter(), 0.0
    for _ in range(_GLOO_CALLS_PER_SAMPLE):
        # Equal on all ranks, but varied, so that the calls do not keep step with the ticks.
        duration, kernel_start = rng.uniform(*_KERNEL_TIME_RANGE), time.thread_time()
        while (elapsed := time.thread_time() - kernel_start) < duration:
            kernel()
        kernel_time += elapsed
        call()
    return (time.perf_counter() - start - kernel_time) / _GLOO_CALLS_PER_SAMPLE


def _time_collective(call: Callable[[], object], group: dist.ProcessGroup, device: str) -> Seconds:
    """Return the time of a call that all ranks start together [s].

    Hosts leave a barrier at different times, and Python takes longer to launch a small collective
    than NCCL to run it. So each GPU sleeps until all calls are queued, and the clock starts after
    an all-reduce, which ends on all GPUs at once.
    """
    hardware = get_device(device)
    num_calls, measure_time = 1, hardware.measure_time
    if hardware.is_asynchronous:
        num_calls = _CALLS_PER_SAMPLE
        align = partial(dist.all_reduce, torch.zeros(1, device=device), group=group)
        delay = (num_calls + 1) * _MAX_LAUNCH_TIME
        measure_time = partial(hardware.measure_time, delay=delay, align=align)
    dist.barrier(group)
    return measure_time(lambda: [call() for _ in range(num_calls)]) / num_calls


def _make_collective_fn(
    pattern: str, shard: torch.Tensor, full_tensor: torch.Tensor, group: dist.ProcessGroup
) -> Callable[[], object]:
    """Return a function that runs `pattern` on a message of one `shard` per rank."""
    last_rank = group.size() - 1
    # Torch is renaming these two.
    gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
    scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
    match pattern:
        case "all-reduce":
            return partial(dist.all_reduce, full_tensor, group=group)
        case "all-gather":
            return partial(gather, full_tensor, shard, group=group)
        case "reduce-scatter":
            return partial(scatter, shard, full_tensor, group=group)
    if group.rank() == 0:
        return partial(dist.send, full_tensor, group=group, group_dst=last_rank)
    if group.rank() == last_rank:
        return partial(dist.recv, full_tensor, group=group, group_src=0)
    return lambda: None
