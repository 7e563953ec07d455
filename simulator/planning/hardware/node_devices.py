"""The device type of each node, which `cluster.stragglers` can override."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.cluster import ClusterSection, StragglerSection
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import FlopPerSecond

HOMOGENEOUS_OVERRIDES = {"cluster.stragglers": None, "cluster.jitter": None, "cluster.pauses": None}
"""Changes to a plan that make all of its nodes identical."""


def iter_straggler_nodes(
    cluster: ClusterSection,
) -> Iterator[tuple[StragglerSection, Sequence[int]]]:
    """Yield each `[[cluster.stragglers]]` entry with the indices of the nodes it covers."""
    free_nodes = list(range(cluster.nodes))
    for straggler in cluster.stragglers:
        num_nodes = max(round((straggler.share or 0) * cluster.nodes), 1)
        nodes = straggler.nodes or free_nodes[-num_nodes:]
        claimed_nodes = set(nodes)
        free_nodes = [node for node in free_nodes if node not in claimed_nodes]
        yield straggler, nodes


def has_mixed_devices(cluster: ClusterSection) -> bool:
    """Return whether any straggler entry sets its own device type."""
    return any(straggler.device is not None for straggler in cluster.stragglers)


def node_device_names(cluster: ClusterSection) -> list[str]:
    """Return the device name of every node."""
    names = [cluster.device] * cluster.nodes
    for straggler, nodes in iter_straggler_nodes(cluster):
        for node in nodes:
            names[node] = straggler.device or names[node]
    return names


def build_device(cluster: ClusterSection, name: str) -> Device:
    """Build the hardware specification of device `name`, limited to `cluster.cores` cores."""
    # The topology file describes the links of the cluster's own device.
    return build_cluster(cluster.model_copy(update={"device": name, "topology_file": None})).device


def count_nodes_by_device(cluster: ClusterSection) -> list[tuple[Device, int]]:
    """Return each device type in use with its number of nodes."""
    if not has_mixed_devices(cluster):
        return [(build_cluster(cluster).device, cluster.nodes)]
    counts = Counter(node_device_names(cluster))
    return [(build_device(cluster, name), num_nodes) for name, num_nodes in counts.items()]


def mean_peak_flops(plan: ResolvedPlan) -> FlopPerSecond:
    """Return the peak FLOP/s per device, averaged over all nodes."""
    cluster = plan.cluster
    precision = plan.training.precision
    return sum(
        peak_flops(device, precision) * (num_nodes / cluster.nodes)
        for device, num_nodes in count_nodes_by_device(cluster)
    )


def with_uniform_device(plan: Plan, device_name: str, reference_plan: Plan | None = None) -> Plan:
    """Return the plan on identical nodes of one device type, with the same settings.

    All nodes run one job, so defaults that depend on the memory size (micro-batch size, ZeRO stage,
    recomputation, offloading) must not be chosen again for each device type.

    Args:
        reference_plan: The plan whose resolved defaults are kept. Defaults to `plan`.
    """
    source_plan = reference_plan or plan
    parallelism = source_plan.parallelism
    changes: dict[str, Any] = {
        **HOMOGENEOUS_OVERRIDES,
        "cluster.device": device_name,
        "batch.micro": source_plan.batch.micro,
        "parallelism.recompute": parallelism.recompute,
    }
    if parallelism.zero:
        # If unset, the shard group is all DP ranks of a worker, whatever their number.
        shard_size = None if parallelism.shard == parallelism.num_replicas else parallelism.shard
        changes |= {"parallelism.zero": parallelism.zero, "parallelism.shard": shard_size}
    if "training.offload_activations" in plan.automatic_keys:
        changes["training.offload_activations"] = source_plan.training.offload_activations
    if plan.cluster.topology_file and device_name != plan.cluster.device:
        # The file describes a node of `cluster.device`; another GPU may lack its links.
        gpus_per_node = plan.cluster.devices_per_node
        changes |= {"cluster.topology_file": None, "cluster.devices_per_node": gpus_per_node}
    network = plan.cluster.network
    if network:  # its defaults are those of `cluster.device`; another may have none
        changes["cluster.network.link"] = network.link
        changes["cluster.network.adapters_per_node"] = network.adapters_per_node
    return plan.replace(changes)


def with_smallest_devices(worker_plan: Plan, cluster: ClusterSection) -> Plan:
    """Return a worker's plan with the GPU types that limit its memory in a mixed cluster.

    Node i gets the type with the least memory among the i-th nodes of all workers.

    Args:
        worker_plan: The plan of one worker (model replica).
        cluster: The cluster of all workers, on consecutive nodes.
    """
    names = node_device_names(cluster)
    nodes_per_worker = worker_plan.cluster.nodes
    memory_by_device = {name: build_device(cluster, name).memory for name in set(names)}
    smallest_devices = [
        min(names[node::nodes_per_worker], key=memory_by_device.__getitem__)
        for node in range(nodes_per_worker)
    ]
    stragglers = [{"nodes": [node], "device": name} for node, name in enumerate(smallest_devices)]
    return worker_plan.replace({"cluster.stragglers": stragglers})
