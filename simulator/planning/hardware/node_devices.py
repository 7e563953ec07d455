"""The GPU type and the slowdown of each node, from `cluster.groups` and `cluster.stragglers`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster, with_one_device
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.sections.cluster import ClusterSection, StragglerSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.units import FlopPerSecond, Ratio, format_exact_quantity

NOISELESS_OVERRIDES = {"cluster.jitter": None, "cluster.pauses": None}
"""Changes to a plan that make all of its steps equal."""
HOMOGENEOUS_OVERRIDES = {"cluster.groups": None, "cluster.stragglers": None, **NOISELESS_OVERRIDES}
"""Changes to a plan that also make all of its nodes identical."""


class NodeKind(NamedTuple):
    """What sets the speed of a node: its GPU type, and a factor on its kernel and host times."""

    device: str
    slowdown: Ratio = 1.0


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


def list_node_kinds(cluster: ClusterSection) -> tuple[NodeKind, ...]:
    """Return the kind of every node. A straggler's device replaces that of its group."""
    kinds = [NodeKind(catalogue.resolve_device_name(cluster.device))] * cluster.nodes
    if cluster.groups:
        kinds = []
        for group in cluster.groups:
            kinds += [NodeKind(catalogue.resolve_device_name(group.device))] * group.nodes
    for straggler, nodes in iter_straggler_nodes(cluster):
        device = straggler.device and catalogue.resolve_device_name(straggler.device)
        for node in nodes:
            # The delays of several entries for one node add up.
            slowdown = kinds[node].slowdown + (straggler.slowdown - 1)
            kinds[node] = NodeKind(device or kinds[node].device, slowdown)
    return tuple(kinds)


def format_node_kinds(kinds: Sequence[NodeKind]) -> list[dict[str, Any]]:
    """Return the value of `cluster.stragglers` that gives the nodes of a plan these kinds."""
    nodes_by_kind: dict[NodeKind, list[int]] = {}
    for node, kind in enumerate(kinds):
        nodes_by_kind.setdefault(kind, []).append(node)
    return [{"nodes": nodes, **kind._asdict()} for kind, nodes in nodes_by_kind.items()]


def has_mixed_devices(cluster: ClusterSection) -> bool:
    """Return whether any node has another GPU type than `cluster.device`."""
    if not (cluster.groups or cluster.stragglers):
        return False
    return set(node_device_names(cluster)) != {catalogue.resolve_device_name(cluster.device)}


def has_equal_steps(plan: Plan) -> bool:
    """Return whether all nodes, equal or not, take each step together and without noise."""
    cluster = plan.cluster
    is_noisy = bool(cluster.jitter or cluster.pauses)
    return not (is_noisy or plan.synchronization.spec.has_independent_workers)


def node_device_names(cluster: ClusterSection) -> list[str]:
    """Return the device name of every node."""
    return [kind.device for kind in list_node_kinds(cluster)]


def build_device(cluster: ClusterSection, name: str) -> Device:
    """Build the hardware specification of device `name`, limited to `cluster.cores` cores."""
    return build_cluster(with_one_device(cluster, name)).device


def count_nodes_by_device(cluster: ClusterSection) -> list[tuple[Device, int]]:
    """Return each device type in use with its number of nodes."""
    if not has_mixed_devices(cluster):
        return [(build_cluster(cluster).device, cluster.nodes)]
    counts = Counter(node_device_names(cluster))
    return [(build_device(cluster, name), num_nodes) for name, num_nodes in counts.items()]


def rank_links(cluster: Cluster) -> tuple[float, ...]:
    """Return a sort key that puts the GPU type with the slowest links first."""
    return cluster.fabric.bandwidth, cluster.network.bandwidth, cluster.network.slot_rate


def mean_peak_flops(plan: Plan) -> FlopPerSecond:
    """Return the peak FLOP/s per device, averaged over all nodes."""
    cluster = plan.cluster
    precision = plan.training.precision
    return sum(
        peak_flops(device, precision) * (num_nodes / cluster.nodes)
        for device, num_nodes in count_nodes_by_device(cluster)
    )


def list_uniform_cluster(cluster: ClusterSection, device_name: str) -> dict[str, Any]:
    """Return the overrides that give all nodes one GPU type, and keep the job's network."""
    changes: dict[str, Any] = {**HOMOGENEOUS_OVERRIDES, "cluster.device": device_name}
    if cluster.profile and with_one_device(cluster, device_name).profile is None:
        changes["cluster.profile"] = None
    return changes | list_kept_network(cluster)


def list_kept_network(cluster: ClusterSection) -> dict[str, Any]:
    """Return the overrides that state the NICs, whose defaults depend on the job's GPU types."""
    network = cluster.network
    if network is None:
        return {}
    values: dict[str, Any] = {"link": network.link, "nics_per_node": network.nics_per_node}
    if network.bandwidth:
        values["bandwidth"] = format_exact_quantity(network.bandwidth, "B/s")
    return {f"cluster.network.{name}": value for name, value in values.items()}


def with_equal_nodes(plan: Plan) -> Plan:
    """Return the plan on identical, noiseless nodes of `cluster.device`."""
    cluster = plan.cluster
    if not has_mixed_devices(cluster):
        return plan.replace(HOMOGENEOUS_OVERRIDES)
    return plan.replace(list_uniform_cluster(cluster, cluster.device))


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
        **list_uniform_cluster(plan.cluster, device_name),
        "batch.micro": source_plan.batch.micro,
        "parallelism.recompute": parallelism.recompute,
    }
    if parallelism.zero:
        # If unset, the shard group is all DP ranks of a worker, whatever their number.
        shard_size = None if parallelism.shard == parallelism.num_replicas else parallelism.shard
        changes |= {"parallelism.zero": parallelism.zero, "parallelism.shard": shard_size}
    if "training.offload_activations" in plan.automatic_keys:
        changes["training.offload_activations"] = source_plan.training.offload_activations
    is_own = load_device(device_name) == load_device(plan.cluster.device)
    if plan.cluster.topology_file and not is_own:
        # The file describes a node of `cluster.device`; another GPU may lack its links.
        gpus_per_node = plan.cluster.gpus_per_node
        changes |= {"cluster.topology_file": None, "cluster.gpus_per_node": gpus_per_node}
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
        min(sorted(names[node::nodes_per_worker]), key=memory_by_device.__getitem__)
        for node in range(nodes_per_worker)
    ]
    kinds = [NodeKind(name) for name in smallest_devices]
    return worker_plan.replace({"cluster.stragglers": format_node_kinds(kinds)})
