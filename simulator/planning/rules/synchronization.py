"""Validates the settings of each synchronization scheme."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.models.model import Model
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.tables.index import (
    BatchSection,
    ClusterSection,
    ParallelismSection,
    StageTimesSection,
    SynchronizationSection,
)
from rehearsal.simulator.planning.tables.schemes import schemes_with

_SCHEME = "synchronization.scheme"
_WORKERS = "synchronization.workers"
_SPLITS = tuple(f"parallelism.{name}" for name in ("tensor", "pipeline", "context"))
_OF_SERVERS = ("servers", "dedicated_servers", "server_device", "whole_variables")
_SOCKETS = ("qpi", "upi")  # links that keep the caches of processors coherent


def scheme_faults(synchronization: SynchronizationSection) -> Iterator[Fault]:
    """Faults in keys that only other schemes have."""
    scheme = synchronization.scheme
    given = synchronization.model_fields_set
    for name, field in SynchronizationSection.model_fields.items():
        if name not in given or getattr(synchronization, name) == field.default:
            continue
        schemes = schemes_with(name)
        if schemes is None or scheme in schemes:
            continue
        *others, last = schemes
        names = f"{', '.join(others)} or {last}" if others else last
        problem = f"applies only to {names}, but scheme is {scheme}"
        remedy = "remove it, or change the scheme"
        yield Fault(f"synchronization.{name}", problem, remedy, involves=(_SCHEME,))


def centre_faults(synchronization: SynchronizationSection) -> Iterator[Fault]:
    """Faults in keys of what elastic averaging does not draw workers to."""
    if "centre" not in synchronization.spec.keys:
        return
    names: tuple[str, ...] = ("neighbors",)
    other = "neighbors"
    problem = (
        'has no effect with centre = "servers", where workers average with the parameter servers'
    )
    if synchronization.centre == "neighbors":
        names, other = _OF_SERVERS, "servers"
        problem = 'has no effect with centre = "neighbors", which uses no parameter servers'
    fields = SynchronizationSection.model_fields
    for name in names:
        if getattr(synchronization, name) != fields[name].default:
            remedy = f'remove it, or set centre = "{other}"'
            centre = ("synchronization.centre",)
            yield Fault(f"synchronization.{name}", problem, remedy, involves=centre)


def fragment_faults(synchronization: SynchronizationSection, model: Model) -> Iterator[Fault]:
    """Faults in how layers are divided into fragments."""
    if not synchronization.by_layer:
        return
    count = sum(layer.parameters > 0 for layer in model.layers)
    if synchronization.fragments > count:
        problem = (
            f"{synchronization.fragments} fragments exceed the {count} layers that have parameters"
        )
        involved = ("synchronization.by_layer",)
        yield Fault("synchronization.fragments", problem, f"use at most {count}", involves=involved)


def worker_faults(
    synchronization: SynchronizationSection,
    cluster: ClusterSection,
    stage_times: StageTimesSection | None,
    data: int,
) -> Iterator[Fault]:
    """Faults in how workers of a relaxed scheme divide replicas and nodes.

    Args:
        synchronization: how replicas agree.
        cluster: the hardware.
        stage_times: profiled times, if the plan has them.
        data: replicas [1].
    """
    if not synchronization.spec.is_relaxed:
        return
    if stage_times:
        problem = f"{synchronization.scheme} is not supported with [stage_times]"
        yield Fault(_SCHEME, problem, "use [device_step] instead", involves=("stage_times",))
    yield from _key_faults(synchronization, synchronization.workers or data)
    count = synchronization.workers or data
    if data % count:
        problem = f"DP size {data} is not divisible by {count} workers"
        remedy = f"use a divisor of {data}"
        yield Fault(_WORKERS, problem, remedy, involves=("parallelism.data",))
        return
    if synchronization.has_threads:
        yield from _memory_faults(synchronization, cluster, data)
    devices, per_node = cluster.num_devices // count, cluster.devices_per_node
    yield from _place_faults(synchronization.scheme, cluster, devices)
    if devices % per_node and per_node % devices:
        problem = f"workers of {devices} GPUs do not align with nodes of {per_node} GPUs"
        remedy = "a worker must span whole nodes, or a node must hold whole workers"
        keys = ("cluster.devices_per_node",)
        yield Fault(_WORKERS, problem, remedy, involves=keys)


def worker_group_faults(
    synchronization: SynchronizationSection, parallelism: ParallelismSection, data: int
) -> Iterator[Fault]:
    """Faults in groups that communicate in every step, and must fit inside a worker.

    Args:
        synchronization: how replicas agree.
        parallelism: of the whole plan.
        data: replicas [1].
    """
    count = synchronization.workers or data
    if not synchronization.spec.is_relaxed or data % count:
        return
    replicas = data * parallelism.context
    ranks = replicas // count
    involves = (_SCHEME, _WORKERS)
    for name, size in (("expert", parallelism.expert_ranks), ("shard", parallelism.shard or 1)):
        if ranks % size and not replicas % size:
            problem = (
                f"a group of {size} ranks must fit inside a worker, and each of the"
                f" {count} workers has {ranks}"
            )
            remedy = f"use a smaller {name} or fewer {_WORKERS}"
            yield Fault(f"parallelism.{name}", problem, remedy, involves=involves)
    row = TABLE.get(("all-reduce", synchronization.algorithm))
    if row and not row.allows(replicas) and (reason := row.allows(ranks)):
        problem, remedy = (f"inside a worker, {reason}", "use another algorithm, such as ring")
        yield Fault("synchronization.algorithm", problem, remedy, involves=involves)


def portion_faults(
    synchronization: SynchronizationSection, cluster: ClusterSection, batch: BatchSection, data: int
) -> Iterator[Fault]:
    """Faults in how a batch is cut into portions, or divided among threads.

    Args:
        synchronization: how replicas agree.
        cluster: the hardware.
        batch: samples of a step.
        data: replicas [1].
    """
    count = synchronization.workers or data
    if synchronization.has_threads and _has_one_memory(
        cluster, _sharing(synchronization, cluster, count)
    ):
        threads = cluster.num_devices * build_cluster(cluster).device.num_units
        if not threads:
            problem = (
                f"this scheme runs one thread per core, but {cluster.device} has no core count"
            )
            yield Fault("cluster.device", problem, "use a CPU")
        elif batch.global_ % (threads * batch.micro):
            problem = (
                f"global batch size {batch.global_} does not split into whole"
                f" micro-batches across {threads} threads (one per core)"
            )
            remedy = f"use a multiple of {threads * batch.micro}, or change cluster.cores"
            yield Fault("batch.global", problem, remedy, involves=("batch.micro", "cluster.cores"))
    portions = synchronization.portions
    if portions is None or data % count:
        return
    key = "synchronization.portions"
    if portions < count:
        problem = f"{portions} batch portions are too few for {count} workers"
        yield Fault(key, problem, f"use at least {count}", involves=(_WORKERS,))
    least = batch.micro * (data // count)
    if batch.global_ % (portions * least):
        problem = (
            f"global batch size {batch.global_} does not split evenly into {portions} portions"
        )
        remedy = f"each portion must be a multiple of {least} samples"
        yield Fault(key, problem, remedy, involves=("batch.global", "batch.micro"))


def _place_faults(scheme: str, cluster: ClusterSection, devices: int) -> Iterator[Fault]:
    """What of a cluster workers cannot have a part of yet.

    Args:
        scheme: of the plan.
        cluster: the hardware.
        devices: of a worker [1].
    """
    beyond = f"{scheme} is not supported with {{}}"
    for name, feature in (
        ("background", "background traffic"),
        ("shared_cores", "shared CPU cores"),
    ):
        if getattr(cluster, name):
            remedy, keys = "remove it", (_SCHEME,)
            yield Fault(f"cluster.{name}", beyond.format(feature), remedy, involves=keys)
    if devices < cluster.devices_per_node and cluster.node is not None:
        problem = beyond.format("an explicit intra-node topology and several workers per node")
        key = "cluster.topology_file" if cluster.topology_file else "cluster.node"
        yield Fault(key, problem, "remove it")


def _sharing(synchronization: SynchronizationSection, cluster: ClusterSection, workers: int) -> int:
    """Devices whose threads share weights [1]."""
    is_all = synchronization.spec.shares_memory
    return cluster.num_devices if is_all else cluster.num_devices // workers


def _has_one_memory(cluster: ClusterSection, devices: int) -> bool:
    """Whether some neighbouring devices read and write the same memory."""
    return devices == 1 or (devices <= cluster.devices_per_node and cluster.fabric in _SOCKETS)


def _memory_faults(
    synchronization: SynchronizationSection, cluster: ClusterSection, replicas: int
) -> Iterator[Fault]:
    """Faults where threads would not share their memory.

    Args:
        synchronization: how replicas agree.
        cluster: the hardware.
        replicas: of the plan [1].
    """
    threads, per_node = f"{synchronization.scheme}'s threads", cluster.devices_per_node
    devices = _sharing(synchronization, cluster, synchronization.workers or replicas)
    if not _has_one_memory(cluster, devices):
        nodes = devices // per_node
        what = f"{nodes} nodes" if nodes > 1 else f"{devices} devices"
        problem = f"{threads} need shared memory, but the plan spreads them over {what}"
        remedy = f"use one device, or CPUs of one node connected by {' or '.join(_SOCKETS)}"
        yield Fault(_SCHEME, problem, remedy, involves=("cluster.nodes",))
    elif replicas < cluster.num_devices:
        problem = f"{threads} each need the whole model"
        yield Fault(_SCHEME, problem, "set tensor, pipeline and context to 1", involves=_SPLITS)


def _key_faults(synchronization: SynchronizationSection, count: int) -> Iterator[Fault]:
    """Faults among the keys of one scheme.

    Args:
        synchronization: how replicas agree.
        cluster: the hardware.
        count: workers [1].
    """
    keys = synchronization
    section = "synchronization"
    if keys.backups >= count:
        problem = f"{keys.backups} backup workers out of {count} leave no worker to wait for"
        involved = (_WORKERS, "parallelism.data")
        yield Fault(f"{section}.backups", problem, f"use at most {count - 1}", involves=involved)
    if keys.quorum > count:
        problem = f"a quorum of {keys.quorum} exceeds the {count} workers"
        involved = (_WORKERS, "parallelism.data")
        yield Fault(f"{section}.quorum", problem, f"use at most {count}", involves=involved)
    period = (f"{section}.period",)
    for name in ("prefetch", "overlap_steps"):
        steps, limit = getattr(keys, name), keys.period - (name == "overlap_steps")
        if steps > limit:
            problem = f"{steps} steps are too many for a synchronization period of {keys.period}"
            yield Fault(f"{section}.{name}", problem, f"use at most {limit}", involves=period)
    if keys.prefetch and keys.exchanges_in_background:
        problem = "has no effect with ad-psgd, which always exchanges parameters in the background"
        key, exchange = f"{section}.prefetch", (f"{section}.exchange",)
        yield Fault(key, problem, "remove it", involves=exchange)
    if count % (keys.groups or 1):
        problem = f"{count} workers are not divisible into {keys.groups} groups"
        remedy = f"use a divisor of {count}"
        involved = (_WORKERS, "parallelism.data")
        yield Fault(f"{section}.groups", problem, remedy, involves=involved)
    if keys.global_period > 1 and keys.groups is None:
        problem = "applies only to hierarchical local SGD, but groups is not set"
        remedy = f"set {section}.groups, or use a longer period instead"
        yield Fault(f"{section}.global_period", problem, remedy, involves=period)
    if keys.fragments > keys.period:
        problem = (
            f"{keys.fragments} fragments exceed the synchronization period of {keys.period} steps"
        )
        yield Fault(f"{section}.fragments", problem, f"use at most {keys.period}", involves=period)
