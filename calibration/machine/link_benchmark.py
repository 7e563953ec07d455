"""Benchmark collectives and sends within and between nodes, on NCCL or Gloo.

Without a launcher there is one rank per local GPU, or two CPU ranks. Under torchrun or srun, the
launched ranks are used: first all, then those of one node. Each group has an equal share of the
time budget. Its messages grow for as long as they can be repeated within that share.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import median
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError
from rehearsal.calibration.backend.processes.gpus import NCCL_BACKEND, assign_gpus, require_own_gpus
from rehearsal.calibration.backend.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.backend.processes.rank_loop import RankContext, new_group
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.processes.torchrun import LaunchedWorld
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.calibration.machine.core_speed import ReferenceKernel
from rehearsal.calibration.machine.kernel_sweep import LogFn
from rehearsal.calibration.trimmed_mean import trimmed_mean
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.units import Bytes, Ratio, Seconds, format_memory, parse_quantity

_MIN_MESSAGE_BYTES = int(parse_quantity("1 KiB", "B"))
CPU_MESSAGE_SIZES = tuple(_MIN_MESSAGE_BYTES * 2**power for power in (0, 6, 8, 10, 12, 14))
GPU_MESSAGE_SIZES = tuple(_MIN_MESSAGE_BYTES * 4**power for power in range(11))  # up to 1 GiB
PATTERNS = ("send", "all-reduce", "all-gather", "reduce-scatter")
TIMEOUT: Seconds = 120.0
DEFAULT_GROUP_BUDGET: Seconds = 20.0
_MIN_ROUNDS = 3  # that the budget must allow, for a larger size to be added
_QUICK_ROUNDS = 9
_MAX_ROUNDS = 101
_MAX_CALL_TIME: Seconds = TIMEOUT / 10
_SAMPLE_TIME: Seconds = 0.1  # a call that takes this long is timed alone
_MIN_TIME_SPAN: Ratio = 4.0  # of the largest message's time to the smallest's, to show a rate
_PROGRESS_INTERVAL: Seconds = 5.0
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
        timings: Ordered by group and size.
        memory_overhead: GPU memory held by the CUDA context and NCCL afterwards [B].
        failure: What ended the benchmark early.
    """

    timings: Sequence[CollectiveTiming] = ()
    memory_overhead: Bytes = 0.0
    failure: ExecutionError | KeyboardInterrupt | None = None


class LinkBenchmarkOptions(NamedTuple):
    """What the link benchmark measures, and for how long.

    Fields:
        sizes: Ascending message sizes [B]. Defaults to those of the device.
        group_budget: For each group of ranks [s]. The sizes that show a rate run in any case.
        is_quick: Whether CPUs take as few samples as GPUs.
        has_kernels: Whether CPU ranks compute between calls, as they do in training.
    """

    sizes: Sequence[int] = ()
    patterns: Sequence[str] = PATTERNS
    group_budget: Seconds = DEFAULT_GROUP_BUDGET
    is_quick: bool = True
    has_kernels: bool = False


class _Progress(NamedTuple):
    """A group's state. It has no timings until they show a rate."""

    num_nodes: int
    text: str
    timings: Sequence[CollectiveTiming]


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
    options: LinkBenchmarkOptions,
    world: LaunchedWorld | None = None,
    log: LogFn = lambda _: None,
) -> LinkBenchmarkResults:
    """Time each collective and message size; empty with one rank, or on ranks other than 0.

    After Ctrl-C or the failure of a rank, return the timings so far together with that error.

    Raises:
        UnrunnableError: Launched ranks share a GPU.
    """
    groups = build_rank_groups(device, world)
    if not groups:
        return LinkBenchmarkResults()
    if not options.sizes:
        options = options._replace(
            sizes=CPU_MESSAGE_SIZES if device == "cpu" else GPU_MESSAGE_SIZES
        )
    task = partial(benchmark_on_rank, device, groups, options)
    ranks = groups[-1].ranks
    collector = _ProgressCollector(log)
    try:
        backend = "gloo"
        if device != "cpu":
            require_own_gpus(assign_gpus(ranks, world))
            backend = NCCL_BACKEND
        if world is not None:
            overheads = world.run(task, backend, timeout=TIMEOUT, on_publish=collector.add)
        else:
            timeouts = WorldTimeouts(collective=TIMEOUT)
            with LocalWorld(local_slots(len(ranks)), timeouts=timeouts) as local_world:
                overheads = local_world.run(task, backend=backend, on_publish=collector.add)
    except (ExecutionError, KeyboardInterrupt) as error:
        return LinkBenchmarkResults(collector.timings, failure=error)
    # The first GPU also holds the context of the process that started the ranks.
    return LinkBenchmarkResults(collector.timings, overheads[-1] if overheads else 0.0)


class _ProgressCollector:
    """Keeps each group's latest timings, and logs its progress now and then."""

    def __init__(self, log: LogFn) -> None:
        self._log = log
        self._by_nodes: dict[int, Sequence[CollectiveTiming]] = {}
        self._next_log_time = 0.0

    @property
    def timings(self) -> list[CollectiveTiming]:
        return [timing for _, timings in sorted(self._by_nodes.items()) for timing in timings]

    def add(self, progress: _Progress) -> None:
        is_new_group = progress.num_nodes not in self._by_nodes
        self._by_nodes[progress.num_nodes] = progress.timings
        if is_new_group or time.monotonic() >= self._next_log_time:
            self._next_log_time = time.monotonic() + _PROGRESS_INTERVAL
            self._log(progress.text)


def benchmark_on_rank(
    device: str, groups: Sequence[RankGroup], options: LinkBenchmarkOptions, context: RankContext
) -> Bytes:
    """Run this rank's side of the benchmark, and return the memory overhead of its device."""
    hardware = get_device(device)
    hardware.set_device(context.device_index)
    reduce_timing_noise()  # as in real runs: Gloo allocates buffers in every call
    for group in reversed(groups):  # the network matters most, should the benchmark end early
        _GroupBenchmark(device, group, options, context).run()
    return hardware.memory_overhead()


@dataclass(slots=True)
class _Case:
    """One collective at one size.

    Fields:
        call: None on a rank outside the group.
        samples: This rank's times per call [s].
        time: The average of the slowest rank [s].
    """

    pattern: str
    size: int
    call: Callable[[], object] | None
    samples: list[Seconds] = field(default_factory=list)
    time: Seconds = _SAMPLE_TIME


class _GroupBenchmark:
    """One rank's side of a group's benchmark.

    All ranks decide on times that they have agreed on, and so make the same calls. Ranks outside
    the group take part in each agreement, since one long wait would time out.
    """

    def __init__(
        self, device: str, group: RankGroup, options: LinkBenchmarkOptions, context: RankContext
    ) -> None:
        self._device = device
        self._group = group
        self._options = options
        self._context = context
        self._process_group = new_group(list(group.ranks))
        self._max_calls = _GLOO_CALLS_PER_SAMPLE if device == "cpu" else _CALLS_PER_SAMPLE
        self._time_call = partial(_time_collective, device=device)
        if options.has_kernels:
            self._time_call = partial(
                _time_between_kernels, kernel=ReferenceKernel(), rng=np.random.default_rng(0)
            )
        self._cases: list[_Case] = []
        self._start_time = time.monotonic()
        self._elapsed = 0.0

    def run(self) -> None:
        """Add the sizes that fit in the budget, and then take one sample of each per round.

        Gloo's speed depends on the cores on which its threads wake up, and a placement can last for
        many calls. It therefore gets more rounds than NCCL.
        """
        shows_rate = False
        for size in self._options.sizes:
            if shows_rate and not self._has_time_for(size):
                break
            self._add_size(size)
            shows_rate = shows_rate or size == self._options.sizes[-1] or self._is_rate_visible()
            self._publish(shows_rate=shows_rate)
        is_quick = self._options.is_quick or self._device != "cpu"
        for _ in range(1, _QUICK_ROUNDS if is_quick else _MAX_ROUNDS):
            if self._elapsed + self._estimate_round_time() > self._options.group_budget:
                break
            self._sample(self._cases)
            self._publish(shows_rate=True)

    def _add_size(self, size: int) -> None:
        """Warm up each collective at a size, and take its first sample."""
        num_ranks = len(self._group.ranks)
        length = max(1, size // _DTYPE_BYTES // num_ranks)
        # A send gives only the latency.
        patterns = [name for name in self._options.patterns if name != "send" or not self._cases]
        cases = [_Case(name, length * num_ranks * _DTYPE_BYTES, None) for name in patterns]
        if self._context.rank in self._group.ranks:
            shard = torch.zeros(length, device=self._device)
            full_tensor = shard.repeat(num_ranks)
            for case in cases:
                case.call = _make_collective_fn(
                    case.pattern, shard, full_tensor, self._process_group
                )
        self._sample(cases)
        for case in cases:
            case.samples.clear()
        if not self._cases:  # NCCL connects in its first calls, which can take many seconds
            self._start_time = time.monotonic()
        self._sample(cases)
        self._cases += cases

    def _sample(self, cases: Sequence[_Case]) -> None:
        """Time each case once more, and agree with all ranks on the averages and on the clock."""
        for case in cases:
            call_time = 0.0
            if case.call is not None:
                call_time = self._time_call(case.call, self._process_group, self._count_calls(case))
            case.samples.append(call_time)
        averages = [_average(case.samples) for case in cases]
        times = torch.tensor([time.monotonic() - self._start_time, *averages])
        dist.all_reduce(times, dist.ReduceOp.MAX)
        self._elapsed, *slowest = times.tolist()
        for case, average in zip(cases, slowest, strict=True):
            case.time = average

    def _count_calls(self, case: _Case) -> int:
        if case.time * self._max_calls <= _SAMPLE_TIME:
            return self._max_calls
        return max(1, int(_SAMPLE_TIME / case.time))

    def _estimate_round_time(self) -> Seconds:
        return sum(self._count_calls(case) * case.time for case in self._cases)

    def _is_rate_visible(self) -> bool:
        """Return whether the largest size takes far longer than the latency or a short stall."""
        latency = max(case.time for case in self._cases if case.size == self._cases[0].size)
        return min(self._list_largest_times()) > max(_MIN_TIME_SPAN * latency, _SAMPLE_TIME)

    def _list_largest_times(self) -> list[Seconds]:
        return [case.time for case in self._cases if case.size == self._cases[-1].size]

    def _has_time_for(self, size: int) -> bool:
        growth = size / self._cases[-1].size
        call_times = [growth * call_time for call_time in self._list_largest_times()]
        warm_up_time = sum(call_times)
        round_time = self._estimate_round_time() + sum(call_times)
        end_time = self._elapsed + warm_up_time + _MIN_ROUNDS * round_time
        return end_time <= self._options.group_budget and max(call_times) <= _MAX_CALL_TIME

    def _publish(self, *, shows_rate: bool) -> None:
        ranks, num_nodes = self._group
        largest = self._cases[-1]
        text = (
            f"links: {len(ranks)} ranks on {pluralize(num_nodes, 'node')}, round"
            f" {len(largest.samples)}, messages up to {format_memory(largest.size)},"
            f" {self._elapsed:.0f} of {self._options.group_budget:.0f} s"
        )
        self._context.report_progress(text)
        if self._context.rank != 0:
            return
        backend = get_device(self._device).backend
        timings = [
            CollectiveTiming(backend, case.pattern, case.size, case.time, len(ranks), num_nodes)
            for case in self._cases
        ]
        self._context.publish(_Progress(num_nodes, text, timings if shows_rate else ()))


def _average(samples: Sequence[Seconds]) -> Seconds:
    """Return the trimmed mean, or the median of too few samples to trim a stall from."""
    return trimmed_mean(samples) if len(samples) > _QUICK_ROUNDS else median(samples)


def _time_between_kernels(
    call: Callable[[], object],
    group: dist.ProcessGroup,
    num_calls: int,
    kernel: ReferenceKernel,
    rng: np.random.Generator,
) -> Seconds:
    """Return the time that a Gloo call adds to a series of kernels [s].

    Gloo's threads compete with the kernels for cores, and often wait a scheduler tick for one. A
    small collective then takes several times as long as after a barrier on idle cores.
    """
    dist.barrier(group)
    start = time.perf_counter()
    kernel_time = 0.0
    for _ in range(num_calls):
        # Equal on all ranks, but varied, so that the calls do not keep step with the ticks.
        duration = rng.uniform(*_KERNEL_TIME_RANGE)
        kernel_start = time.thread_time()
        while (elapsed := time.thread_time() - kernel_start) < duration:
            kernel()
        kernel_time += elapsed
        call()
    return (time.perf_counter() - start - kernel_time) / num_calls


def _time_collective(
    call: Callable[[], object], group: dist.ProcessGroup, num_calls: int, device: str
) -> Seconds:
    """Return the time of a call that all ranks start together [s].

    Hosts leave a barrier at different times, and Python takes longer to launch a small collective
    than NCCL to run it. So each GPU sleeps until all calls are queued, and the clock starts after
    an all-reduce, which ends on all GPUs at once.
    """
    hardware = get_device(device)
    measure_time = hardware.measure_time
    if hardware.is_asynchronous:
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
