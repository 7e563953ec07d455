"""Validate the settings of each synchronization scheme."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.models.model import Model
from rehearsal.parsing.name_matching import format_choices, join_names
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.network.neighbor_graphs import check_own_neighbors
from rehearsal.simulator.planning.rules.network import issue_from_error
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.measured_times import StageTimesSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.short_keys import ARGUMENTS_KEY
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    SCHEME_KEYS,
    schemes_accepting,
)
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

_SCHEME_KEY = "synchronization.scheme"
_WORKERS_KEY = "synchronization.workers"
_MODEL_PARALLEL_KEYS = tuple(f"parallelism.{name}" for name in ("tensor", "pipeline", "context"))
_SERVER_KEYS = ("servers", "dedicated_servers", "server_device", "whole_variables")
_SOCKET_LINKS = ("qpi", "upi")  # cache-coherent links between CPU sockets


def check_scheme_keys(synchronization: SynchronizationSection) -> Iterator[PlanIssue]:
    """Report `[synchronization]` keys that the selected synchronization scheme does not use."""
    scheme = synchronization.scheme
    explicit_keys = synchronization.model_fields_set
    for name, field in SynchronizationSection.model_fields.items():
        if name not in explicit_keys or getattr(synchronization, name) == field.default:
            continue
        if name not in SCHEME_KEYS or name in synchronization.spec.keys:
            continue
        schemes = schemes_accepting(name) or ("functions",)
        problem = f"applies only to {join_names(schemes, 'or')}, but scheme is {scheme}"
        hint = "remove it, or change the scheme"
        if synchronization.is_function and name in {"compression", "payload"}:
            hint = "remove it, and call w.compress in the function"
        yield PlanIssue(f"synchronization.{name}", problem, hint, related_keys=(_SCHEME_KEY,))
    if isinstance(scheme, SchemeFunction):
        yield from _check_arguments(scheme, dict(synchronization.function_arguments))


def _check_arguments(function: SchemeFunction, values: Mapping[str, Any]) -> Iterator[PlanIssue]:
    """Report arguments that a scheme function does not have, and those that it lacks."""
    for name in dict.fromkeys([*values, *function.parameters]):
        key = f"{ARGUMENTS_KEY}.{name}"
        related_keys = (_SCHEME_KEY,)
        if name not in function.parameters:
            names = [*function.parameters]
            hint = format_choices(name, names) if names else "allowed: none"
            yield PlanIssue(
                key, f"is not an argument of {function}", hint, related_keys=related_keys
            )
        elif function.parameters[name] and name not in values:
            hint = "set it, or give it a default"
            yield PlanIssue(key, f"is required by {function}", hint, related_keys=related_keys)


def check_easgd_centre(synchronization: SynchronizationSection) -> Iterator[PlanIssue]:
    """Report elastic-averaging (EASGD) keys that the chosen `centre` setting ignores."""
    if "centre" not in synchronization.spec.keys:
        return
    unused_keys: tuple[str, ...] = ("neighbors",)
    other_centre = "neighbors"
    problem = (
        'has no effect with centre = "servers", where workers average with the parameter servers'
    )
    if synchronization.centre == "neighbors":
        unused_keys = _SERVER_KEYS
        other_centre = "servers"
        problem = 'has no effect with centre = "neighbors", which uses no parameter servers'
    fields = SynchronizationSection.model_fields
    for name in unused_keys:
        if getattr(synchronization, name) != fields[name].default:
            hint = f'remove it, or set centre = "{other_centre}"'
            related_keys = ("synchronization.centre",)
            yield PlanIssue(f"synchronization.{name}", problem, hint, related_keys=related_keys)


def check_outer_step(synchronization: SynchronizationSection) -> Iterator[PlanIssue]:
    """Report an outer step on the host that no implementation has."""
    key = "synchronization.outer_step"
    location = synchronization.outer_step
    if location in {"host", "host-backup"} and synchronization.by_layer:
        problem = "by_layer averages during the passes, which requires parameters on the GPU"
        yield PlanIssue(key, problem, "allowed: device", related_keys=("synchronization.by_layer",))
    elif location == "host-backup" and synchronization.scheme == "local-sgd":
        problem = "local SGD averages the parameters themselves, and keeps no backup"
        yield PlanIssue(key, problem, "allowed: device, host", related_keys=(_SCHEME_KEY,))


def check_fragments(synchronization: SynchronizationSection, model: Model) -> Iterator[PlanIssue]:
    """With `by_layer`, check that each Streaming DiLoCo fragment can get a weighted layer."""
    if not synchronization.by_layer:
        return
    num_layers = sum(layer.parameters > 0 for layer in model.layers)
    if synchronization.fragments > num_layers:
        problem = (
            f"{synchronization.fragments} fragments exceed the {num_layers} layers that have"
            " parameters"
        )
        related_keys = ("synchronization.by_layer",)
        hint = f"use at most {num_layers}"
        yield PlanIssue("synchronization.fragments", problem, hint, related_keys=related_keys)


def check_workers(
    synchronization: SynchronizationSection,
    cluster: ClusterSection,
    stage_times: StageTimesSection | None,
    dp_size: int,
) -> Iterator[PlanIssue]:
    """Check that the workers of a non-synchronous scheme fit the DP ranks and nodes."""
    if not synchronization.spec.has_independent_workers:
        return
    if stage_times:
        problem = f"{synchronization.scheme} is not supported with [stage_times]"
        hint = "use [device_step] instead"
        yield PlanIssue(_SCHEME_KEY, problem, hint, related_keys=("stage_times",))
    num_workers = synchronization.workers or dp_size
    yield from _check_scheme_limits(synchronization, num_workers)
    if dp_size % num_workers:
        problem = f"DP size {dp_size} is not divisible by {num_workers} workers"
        hint = f"use a divisor of {dp_size}"
        yield PlanIssue(_WORKERS_KEY, problem, hint, related_keys=("parallelism.data",))
        return
    try:
        check_own_neighbors(synchronization, num_workers)
    except ValueError as error:
        yield issue_from_error("synchronization.neighbors", error, (_WORKERS_KEY, "cluster.nodes"))
    if synchronization.has_threads:
        yield from _check_shared_memory(synchronization, cluster, dp_size)
    devices_per_worker = cluster.num_devices // num_workers
    gpus_per_node = cluster.gpus_per_node
    yield from _check_worker_cluster(synchronization.scheme, cluster, devices_per_worker)
    if devices_per_worker % gpus_per_node and gpus_per_node % devices_per_worker:
        problem = (
            f"workers of {devices_per_worker} GPUs do not align with nodes of {gpus_per_node} GPUs"
        )
        hint = "a worker must span whole nodes, or a node must hold whole workers"
        yield PlanIssue(_WORKERS_KEY, problem, hint, related_keys=("cluster.gpus_per_node",))


def check_worker_groups(
    synchronization: SynchronizationSection, parallelism: ParallelismSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that EP groups, shard groups and the all-reduce algorithm fit within one worker."""
    num_workers = synchronization.workers or dp_size
    if not synchronization.spec.has_independent_workers or dp_size % num_workers:
        return
    num_replicas = dp_size * parallelism.context
    ranks_per_worker = num_replicas // num_workers
    related_keys = (_SCHEME_KEY, _WORKERS_KEY)
    for name, size in (("expert", parallelism.ep_replicas), ("shard", parallelism.shard or 1)):
        # A size that does not divide all replicas is reported by `check_group_sizes`.
        if ranks_per_worker % size and not num_replicas % size:
            problem = (
                f"a group of {size} ranks must fit inside a worker, and each of the"
                f" {num_workers} workers has {ranks_per_worker}"
            )
            hint = f"use a smaller {name} or fewer {_WORKERS_KEY}"
            yield PlanIssue(f"parallelism.{name}", problem, hint, related_keys=related_keys)
    algorithm = COLLECTIVE_ALGORITHMS.get(("all-reduce", synchronization.algorithm))
    if (
        algorithm
        and not algorithm.unsupported_reason(num_replicas)
        and (reason := algorithm.unsupported_reason(ranks_per_worker))
    ):
        problem = f"inside a worker, {reason}"
        hint = "use another algorithm, such as ring"
        yield PlanIssue("synchronization.algorithm", problem, hint, related_keys=related_keys)


def check_batch_portions(
    synchronization: SynchronizationSection,
    cluster: ClusterSection,
    batch: BatchSection,
    dp_size: int,
) -> Iterator[PlanIssue]:
    """Check that the global batch splits evenly over CPU threads and into `portions`."""
    num_workers = synchronization.workers or dp_size
    num_devices = _num_devices_sharing_weights(synchronization, cluster, num_workers)
    if synchronization.has_threads and _has_shared_memory(cluster, num_devices):
        num_threads = cluster.num_devices * build_cluster(cluster).device.num_units
        if not num_threads:
            problem = (
                f"this scheme runs one thread per core, but {cluster.device} has no core count"
            )
            yield PlanIssue("cluster.device", problem, "use a CPU")
        elif batch.global_ % (num_threads * batch.micro):
            problem = (
                f"global batch size {batch.global_} does not split into whole"
                f" micro-batches across {num_threads} threads (one per core)"
            )
            hint = f"use a multiple of {num_threads * batch.micro}, or change cluster.cores"
            yield PlanIssue(
                "batch.global", problem, hint, related_keys=("batch.micro", "cluster.cores")
            )
    num_portions = synchronization.portions
    if num_portions is None or dp_size % num_workers:
        return
    key = "synchronization.portions"
    if num_portions < num_workers:
        problem = f"{num_portions} batch portions are too few for {num_workers} workers"
        yield PlanIssue(key, problem, f"use at least {num_workers}", related_keys=(_WORKERS_KEY,))
    min_portion_size = batch.micro * (dp_size // num_workers)
    if batch.global_ % (num_portions * min_portion_size):
        problem = (
            f"global batch size {batch.global_} does not split evenly into {num_portions} portions"
        )
        hint = f"each portion must be a multiple of {min_portion_size} samples"
        yield PlanIssue(key, problem, hint, related_keys=("batch.global", "batch.micro"))


def _check_worker_cluster(
    scheme: str, cluster: ClusterSection, devices_per_worker: int
) -> Iterator[PlanIssue]:
    """Report cluster features that asynchronous and local-update training do not support."""
    feature_by_key = {"background": "background traffic", "shared_cores": "shared CPU cores"}
    for name, feature in feature_by_key.items():
        if getattr(cluster, name):
            problem = f"{scheme} is not supported with {feature}"
            yield PlanIssue(f"cluster.{name}", problem, "remove it", related_keys=(_SCHEME_KEY,))
    if devices_per_worker < cluster.gpus_per_node and cluster.node is not None:
        problem = (
            f"{scheme} is not supported with an explicit intra-node topology and several workers"
            " per node"
        )
        key = "cluster.topology_file" if cluster.topology_file else "cluster.node"
        yield PlanIssue(key, problem, "remove it")


def _num_devices_sharing_weights(
    synchronization: SynchronizationSection, cluster: ClusterSection, num_workers: int
) -> int:
    """Return the number of devices whose threads update the same weights."""
    spans_all_devices = synchronization.spec.shares_memory
    return cluster.num_devices if spans_all_devices else cluster.num_devices // num_workers


def _has_shared_memory(cluster: ClusterSection, num_devices: int) -> bool:
    """Return whether `num_devices` adjacent devices share one address space."""
    return num_devices == 1 or (
        num_devices <= cluster.gpus_per_node and cluster.fabric in _SOCKET_LINKS
    )


def _check_shared_memory(
    synchronization: SynchronizationSection, cluster: ClusterSection, num_replicas: int
) -> Iterator[PlanIssue]:
    """Check that Hogwild-style threads share memory and each hold the whole model."""
    subject = f"{synchronization.scheme}'s threads"
    gpus_per_node = cluster.gpus_per_node
    num_workers = synchronization.workers or num_replicas
    num_devices = _num_devices_sharing_weights(synchronization, cluster, num_workers)
    if not _has_shared_memory(cluster, num_devices):
        num_nodes = num_devices // gpus_per_node
        extent = f"{num_nodes} nodes" if num_nodes > 1 else f"{num_devices} devices"
        problem = f"{subject} need shared memory, but the plan spreads them over {extent}"
        hint = f"use one device, or CPUs of one node connected by {' or '.join(_SOCKET_LINKS)}"
        yield PlanIssue(_SCHEME_KEY, problem, hint, related_keys=("cluster.nodes",))
    elif num_replicas < cluster.num_devices:
        problem = f"{subject} each need the whole model"
        hint = "set tensor, pipeline and context to 1"
        yield PlanIssue(_SCHEME_KEY, problem, hint, related_keys=_MODEL_PARALLEL_KEYS)


def _check_scheme_limits(settings: SynchronizationSection, num_workers: int) -> Iterator[PlanIssue]:
    """Check `[synchronization]` counts against the number of workers and against `period`."""
    worker_keys = (_WORKERS_KEY, "parallelism.data")
    if settings.backups >= num_workers:
        problem = (
            f"{settings.backups} backup workers out of {num_workers} leave no worker to wait for"
        )
        hint = f"use at most {num_workers - 1}"
        yield PlanIssue("synchronization.backups", problem, hint, related_keys=worker_keys)
    if settings.quorum > num_workers:
        problem = f"a quorum of {settings.quorum} exceeds the {num_workers} workers"
        hint = f"use at most {num_workers}"
        yield PlanIssue("synchronization.quorum", problem, hint, related_keys=worker_keys)
    period_keys = ("synchronization.period",)
    for name in ("prefetch", "overlap_steps"):
        steps = getattr(settings, name)
        # `overlap_steps` must be less than the period, while `prefetch` may equal it.
        limit = settings.period - 1 if name == "overlap_steps" else settings.period
        if steps > limit:
            problem = (
                f"{steps} steps are too many for a synchronization period of {settings.period}"
            )
            hint = f"use at most {limit}"
            yield PlanIssue(f"synchronization.{name}", problem, hint, related_keys=period_keys)
    if settings.prefetch and settings.exchanges_in_background:
        problem = "has no effect with ad-psgd, which always exchanges parameters in the background"
        key = "synchronization.prefetch"
        exchange_keys = ("synchronization.exchange",)
        yield PlanIssue(key, problem, "remove it", related_keys=exchange_keys)
    if num_workers % (settings.groups or 1):
        problem = f"{num_workers} workers are not divisible into {settings.groups} groups"
        hint = f"use a divisor of {num_workers}"
        yield PlanIssue("synchronization.groups", problem, hint, related_keys=worker_keys)
    if settings.global_period > 1 and settings.groups is None:
        problem = "applies only to hierarchical local SGD, but groups is not set"
        hint = "set synchronization.groups, or use a longer period instead"
        yield PlanIssue("synchronization.global_period", problem, hint, related_keys=period_keys)
    if settings.fragments > settings.period:
        problem = (
            f"{settings.fragments} fragments exceed the synchronization period of"
            f" {settings.period} steps"
        )
        hint = f"use at most {settings.period}"
        yield PlanIssue("synchronization.fragments", problem, hint, related_keys=period_keys)
