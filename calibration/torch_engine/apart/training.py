"""What each process of a plan does whose workers are apart: a worker, or a server."""

from __future__ import annotations

from functools import partial

import torch.distributed as dist

from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.copies import connect_copies
from rehearsal.calibration.torch_engine.apart.lines import connect
from rehearsal.calibration.torch_engine.apart.ownership import WorkerGroups
from rehearsal.calibration.torch_engine.apart.partitions import Partition, connect_partitions
from rehearsal.calibration.torch_engine.apart.plans import devices_each, has_shards
from rehearsal.calibration.torch_engine.apart.portions import Replica
from rehearsal.calibration.torch_engine.apart.servers import Server
from rehearsal.calibration.torch_engine.apart.together import Together, make_words
from rehearsal.calibration.torch_engine.apart.worker import Apart
from rehearsal.calibration.torch_engine.groups import Groups, wanted_axes
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes
from rehearsal.calibration.torch_engine.processes.rank import Member, new_group
from rehearsal.calibration.torch_engine.task import Assignment, Report
from rehearsal.calibration.torch_engine.training import choose_device, measure
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.mesh import Degrees


def train_apart(task: Assignment, whole: Plan, member: Member) -> Report:
    """Report of a worker on a few periods, or of a server; see `Apart`."""
    own = member_of(task, whole, member)
    return own.serve() if isinstance(own, Server) else measure(own, task, member)


def member_of(task: Assignment, whole: Plan, member: Member) -> Apart | Server:
    """What a process is: a worker, or a server."""
    choose_device(task, member, whole.world_size)
    groups = Groups(Degrees(1, whole.world_size, 1), member.rank, task.device)
    groups.make(("data",))
    own = _inside(task, whole, groups)
    shards = _worker_groups(whole, groups) if has_shards(whole) else None
    keys = whole.synchronization
    kind = Replica if "portions" in keys.spec.keys else Apart
    worker = partial(kind, progress=member.tell, shards=shards)
    if not keys.has_central_servers:
        return worker(task, whole, (groups, own), None)
    lines, others = connect(whole, groups), connect_copies(whole, groups)
    words = make_words(whole, groups) if devices_each(whole) > 1 else None
    feeds = connect_partitions(whole, groups) if has_shards(whole) else []
    servers = _server_group(whole)
    if member.rank >= whole.world_size:
        return Server(task, whole, lines, others, feeds=feeds, servers=servers)
    client = Client(lines)
    if shards is not None:
        client = Partition(lines, shards.control, feeds)
    elif words is not None:
        numbers = own.group("data") if own.has("data") else words
        client = Together(lines, numbers, words)
    client.compress(keys)
    return worker(task, whole, (groups, own), client, words)


def _worker_groups(whole: Plan, groups: Groups) -> WorkerGroups | None:
    """Groups of a model-parallel worker's device; None on a server."""
    control, copies = make_words(whole, groups), make_words(whole, groups, None)
    size = devices_each(whole)
    across = [new_group(range(n, whole.world_size, size)) for n in range(size)]
    if control is None or copies is None:
        return None
    return WorkerGroups(control, copies, across[groups.rank % size])


def _server_group(whole: Plan) -> dist.ProcessGroup | None:
    """Group of the servers, if they shard L-BFGS; all processes create it."""
    servers = range(whole.world_size, num_processes(whole))
    if whole.training.optimizer != "lbfgs" or len(servers) == 1:
        return None
    group: dist.ProcessGroup = new_group(servers, backend="gloo")
    return group


def _inside(task: Assignment, whole: Plan, groups: Groups) -> Groups:
    """Groups of a worker's own devices; all workers and servers make them together.

    Threads have nothing to send each other, and are by themselves.
    """
    devices = task.plan.world_size
    place = groups.rank % devices
    own = Groups(
        task.plan.parallelism.degrees,
        place,
        task.device,
        axes=groups.axes,
        carriers=groups.carriers,
        served=groups.served,
        first=groups.rank - place,
        meshes=whole.world_size // devices,
    )
    own.make(wanted_axes(task.plan.parallelism))
    return own
