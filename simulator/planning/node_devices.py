"""Which device each node has, where `cluster.stragglers` gives some nodes another."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.narrow_formats import peak_rate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection, StragglerSection
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.units import FlopPerSecond

EVEN = {"cluster.stragglers": None, "cluster.jitter": None, "cluster.pauses": None}
"""Changes to a plan that make all of its nodes identical."""


def straggler_nodes(cluster: ClusterSection) -> Iterator[tuple[StragglerSection, Sequence[int]]]:
    """Each straggler entry with its nodes; a `share` takes the last unclaimed nodes."""
    free = list(range(cluster.nodes))
    for each in cluster.stragglers:
        nodes = each.nodes or free[-max(round((each.share or 0) * cluster.nodes), 1) :]
        taken = set(nodes)
        free = [node for node in free if node not in taken]
        yield each, nodes


def has_other_devices(cluster: ClusterSection) -> bool:
    """Whether any node names a device of its own."""
    return any(each.device is not None for each in cluster.stragglers)


def node_devices(cluster: ClusterSection) -> list[str]:
    """The device of every node, as the plan names it."""
    names = [cluster.device] * cluster.nodes
    for each, nodes in straggler_nodes(cluster):
        for node in nodes:
            names[node] = each.device or names[node]
    return names


def device_named(cluster: ClusterSection, name: str) -> Device:
    """Data sheet of a device in this cluster, with `cluster.cores` applied."""
    return build_cluster(cluster.model_copy(update={"device": name})).device


def device_counts(cluster: ClusterSection) -> list[tuple[Device, int]]:
    """Each device type in use, and the number of nodes that have it."""
    if not has_other_devices(cluster):
        return [(build_cluster(cluster).device, cluster.nodes)]
    counts = Counter(node_devices(cluster))
    return [(device_named(cluster, name), nodes) for name, nodes in counts.items()]


def mean_peak(plan: Plan) -> FlopPerSecond:
    """Peak FLOP/s per device in the plan's precision, averaged over all nodes."""
    cluster, precision = plan.cluster, plan.training.precision
    return sum(
        peak_rate(device, precision) * (nodes / cluster.nodes)
        for device, nodes in device_counts(cluster)
    )


def on_device(plan: Plan, name: str, like: Plan | None = None) -> Plan:
    """A plan on identical nodes of one device type, configured as it was.

    All nodes run one job, so defaults that depend on the memory size (micro-batch
    size, ZeRO stage, recomputation) must not be chosen again for each device type.

    Args:
        plan: with those defaults resolved.
        name: of the device.
        like: the plan to take them from instead.
    """
    source = like or plan
    mesh = source.parallelism
    changes: dict[str, Any] = {
        **EVEN,
        "cluster.device": name,
        "batch.micro": source.batch.micro,
        "parallelism.recompute": mesh.recompute,
    }
    if mesh.zero:
        # Left out, the group is all replicas of a worker, however many those are.
        shard = None if mesh.shard == mesh.replicas else mesh.shard
        changes |= {"parallelism.zero": mesh.zero, "parallelism.shard": shard}
    network = plan.cluster.network
    if network and "network" not in plan.cluster.model_fields_set:
        # The default network is that of `cluster.device`; another may have none.
        changes["cluster.network"] = {
            "link": network.link,
            "adapters_per_node": network.adapters_per_node,
        }
    return plan.replace(changes)


def with_smallest_devices(worker: Plan, cluster: ClusterSection) -> Plan:
    """A worker's plan with, on each node, the smallest device any worker has there.

    Args:
        worker: plan of one worker, on identical nodes.
        cluster: of all workers, which fill consecutive nodes.
    """
    names, span = node_devices(cluster), worker.cluster.nodes
    memory = {name: device_named(cluster, name).memory for name in set(names)}
    smallest = [min(names[node::span], key=memory.__getitem__) for node in range(span)]
    entries = [{"nodes": [node], "device": name} for node, name in enumerate(smallest)]
    return worker.replace({"cluster.stragglers": entries})
