"""The number and placement of the workers of an asynchronous or local-update scheme."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.topologies.hardware import Cluster


@dataclass(frozen=True, slots=True)
class WorkerLayout:
    """How workers (model replicas, each on adjacent devices) are placed on nodes.

    Fields:
        devices_per_worker: 1 if a worker is a CPU core.
        nodes_per_worker: 1 if several workers share a node.
        workers_per_node: 1 if a worker spans several nodes.
    """

    num_workers: int
    devices_per_worker: int
    nodes_per_worker: int
    workers_per_node: int


def is_model_parallel(parallelism: ParallelismSection) -> bool:
    """Return whether a worker uses ZeRO or any parallelism other than DP."""
    return (
        parallelism.tensor * parallelism.pipeline * parallelism.context * parallelism.expert > 1
        or parallelism.zero > 0
    )


def thread_worker_layout(cluster: Cluster) -> WorkerLayout:
    """Return the worker placement with one worker thread per CPU core of one machine."""
    num_workers = cluster.num_devices * cluster.device.num_units
    return WorkerLayout(num_workers, 1, 1, num_workers)


def even_worker_layout(cluster: ClusterSection, num_workers: int) -> WorkerLayout:
    """Return the layout of `num_workers` workers that split a cluster evenly."""
    devices_per_worker = cluster.num_devices // num_workers
    nodes_per_worker = max(devices_per_worker // cluster.gpus_per_node, 1)
    return WorkerLayout(
        num_workers,
        devices_per_worker,
        nodes_per_worker,
        max(cluster.gpus_per_node // devices_per_worker, 1),
    )


def place_servers(num_servers: int, num_nodes: int, *, is_dedicated: bool = False) -> list[int]:
    """Return each server's node: spread evenly, or on dedicated hosts after the rest.

    >>> place_servers(2, 8)
    [0, 4]
    >>> place_servers(2, 8, is_dedicated=True)
    [8, 9]
    """
    if is_dedicated:
        return list(range(num_nodes, num_nodes + num_servers))
    return [server * num_nodes // num_servers for server in range(num_servers)]
