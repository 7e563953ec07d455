"""Timed collectives and sends within a node and between nodes, by NCCL or Gloo.

Without a launcher the ranks are one process per GPU of this machine, or two CPU
processes. Under torchrun or srun they are the launched processes: first those of one
node by themselves, then all.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist

from rehearsal.calibration.devices import Device, device_of
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.processes.gpus import gpu_backend, gpus_of_ranks
from rehearsal.calibration.torch_engine.processes.rank import Member, new_group
from rehearsal.calibration.torch_engine.processes.slots import slots
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.calibration.torch_engine.processes.world import Limits, World
from rehearsal.topologies.units import Bytes, Seconds, parse_quantity

_SMALLEST = int(parse_quantity("1 KiB", "B"))
CPU_SIZES = tuple(_SMALLEST * 2**power for power in (0, 6, 10, 14))
GPU_SIZES = tuple(_SMALLEST * 4**power for power in range(11))  # up to 1 GiB
PATTERNS = ("send", "all-reduce", "all-gather", "reduce-scatter")
TIMEOUT: Seconds = 120.0
_WARM_UP, _REPETITIONS = 2, 9
_BACK_TO_BACK = 10  # calls on a GPU, as in nccl-tests, so that launches overlap
_ELEMENT = torch.float32.itemsize


class Row(NamedTuple):
    """One timed collective, or a send from the first rank to the last.

    Fields:
        backend: of torch.distributed.
        pattern: what was done.
        size: of the message, in NCCL's convention [B].
        time: median, of the slowest rank [s].
        ranks, nodes: that took part [1].
    """

    backend: str
    pattern: str
    size: int
    time: Seconds
    ranks: int = 2
    nodes: int = 1


class Exchanges(NamedTuple):
    """What ranks measured.

    Fields:
        rows: by group, pattern and size.
        overhead: GPU memory that the context and NCCL held afterwards [B].
    """

    rows: Sequence[Row] = ()
    overhead: Bytes = 0.0


class Group(NamedTuple):
    """Ranks that are timed together, and the number of their nodes."""

    ranks: Sequence[int]
    nodes: int


def groups_of(device: str, world: LaunchedWorld | None) -> list[Group]:
    """The first node's ranks and then all, where that is more than one rank.

    Raises:
        UnrunnableError: the nodes have different numbers of ranks.
    """
    alone = [""] * (2 if device == "cpu" else device_of(device).count())
    nodes = world.nodes if world else alone
    counts = {nodes.count(node) for node in nodes}
    if len(counts) > 1:
        raise UnrunnableError(
            f"the nodes have {min(counts)} to {max(counts)} ranks; start the same number on each"
        )
    first = [rank for rank, node in enumerate(nodes) if node == nodes[0]]
    within = [Group(first, 1)] if len(first) > 1 else []
    everyone = Group(range(len(nodes)), len(set(nodes)))
    return [*within, everyone] if everyone.nodes > 1 else within


def exchanged(
    device: str, sizes: Sequence[int] = (), world: LaunchedWorld | None = None
) -> Exchanges:
    """Times of every pattern and size; nothing with one rank, or on ranks other than 0.

    Raises:
        UnrunnableError: launched ranks share a GPU.
        RankError: a rank failed.
    """
    groups = groups_of(device, world)
    if not groups:
        return Exchanges()
    sizes = sizes or (CPU_SIZES if device == "cpu" else GPU_SIZES)
    task, ranks = partial(measure, device, groups, sizes), groups[-1].ranks
    backend = "gloo" if device == "cpu" else gpu_backend(gpus_of_ranks(ranks, world))
    if world is not None:
        answers = world.run(task, backend)
    else:
        with World(slots(len(ranks)), limits=Limits(waiting=TIMEOUT)) as local:
            answers = local.run(task, backend=backend)
    if not answers:
        return Exchanges()
    slowest: dict[Row, Row] = {}
    for row in (row for answer in answers for row in answer.rows):
        key = row._replace(time=0.0)
        slowest[key] = max(slowest.get(key, row), row)
    # The first GPU also holds the context of the process that started the ranks.
    return Exchanges(list(slowest.values()), answers[-1].overhead)


def measure(
    device: str, groups: Sequence[Group], sizes: Sequence[int], member: Member
) -> Exchanges:
    """Time all exchanges as one of the ranks."""
    hardware, rows = device_of(device), []
    hardware.select(member.number_in_node)
    for ranks, nodes in groups:
        group, count = new_group(list(ranks)), len(ranks)
        for pattern in PATTERNS if member.rank in ranks else ():
            for size in sizes:
                member.tell(f"{pattern} of {size} B")
                shard = torch.zeros(max(1, size // _ELEMENT // count), device=device)
                time = _timed(_call(pattern, shard, group), hardware, group)
                sent = shard.nbytes * count
                rows.append(Row(hardware.backend, pattern, sent, time, count, nodes))
        dist.barrier()
    return Exchanges(rows, hardware.memory_overhead())


def _timed(call: Callable[[], object], hardware: Device, group: dist.ProcessGroup) -> Seconds:
    """Median time of a call that all ranks begin together [s]."""
    calls = _BACK_TO_BACK if hardware.is_asynchronous else 1
    times = []
    for _ in range(_WARM_UP + _REPETITIONS):
        dist.barrier(group)
        times.append(hardware.timed(lambda: [call() for _ in range(calls)]) / calls)
    return statistics.median(times[_WARM_UP:])


def _call(pattern: str, shard: torch.Tensor, group: dist.ProcessGroup) -> Callable[[], object]:
    """One exchange of a message that has one `shard` per rank."""
    full, last = shard.repeat(group.size()), group.size() - 1
    # Torch is renaming these two.
    gather = getattr(dist, "all_gather_single", dist.all_gather_into_tensor)
    scatter = getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)
    match pattern:
        case "all-reduce":
            return partial(dist.all_reduce, full, group=group)
        case "all-gather":
            return partial(gather, full, shard, group=group)
        case "reduce-scatter":
            return partial(scatter, shard, full, group=group)
    if group.rank() == 0:
        return partial(dist.send, full, group=group, group_dst=last)
    if group.rank() == last:
        return partial(dist.recv, full, group=group, group_src=0)
    return lambda: None
