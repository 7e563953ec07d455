"""NVLink domains that span nodes, as in a GB200 NVL72 rack.

A plan counts hosts, as Slurm does. Pricing treats each domain as one node with the GPUs
and NICs of all its hosts, which is also how NCCL builds its rings and trees (MNNVL).

Limits: domains are consecutive nodes, and only the last may be smaller. Graphs inside
nodes, cross traffic and schemes other than all-reduce place hosts, so there NVLink ends
at the node.
"""

from __future__ import annotations

from math import ceil

from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.topologies import catalogue

TRAY = 4
"""GPUs of an NVL72 compute tray. A plan with larger nodes describes domains itself."""


def wanted_nodes(cluster: ClusterSection) -> int:
    """Nodes per domain that the plan sets, or that its GPU's racks have [1].

    The default is the largest divisor of the node count that fills more than half a
    rack, as Slurm's `--segment` allocates: 64 nodes get 16 of each rack's 18.
    """
    nodes, per_node = cluster.nodes, cluster.devices_per_node
    if cluster.nvlink_domain is not None:
        return max(min(cluster.nvlink_domain // per_node, nodes), 1)
    rack = catalogue.device(cluster.device).nvlink_domain // per_node
    if rack < 2 or not 1 < per_node <= TRAY or not has_nvlink(cluster):
        return 1
    even = (size for size in range(rack, rack // 2, -1) if nodes % size == 0)
    return next(even, ceil(nodes / ceil(nodes / rack)))


def has_nvlink(cluster: ClusterSection) -> bool:
    """Whether the GPUs of a node exchange data over NVLink."""
    is_direct = cluster.peer_to_peer is not False and cluster.backend is None
    fabric = cluster.fabric
    return is_direct and fabric is not None and catalogue.link(fabric).kind == "nvlink"


def host_level_key(cluster: ClusterSection) -> str | None:
    """The key that makes the prediction route between hosts, if there is one."""
    keys = {
        "cluster.topology_file": cluster.topology_file is not None,
        "cluster.node": cluster.node is not None,
        # A node of one GPU has no NVLink port in the graph.
        "cluster.network.topology": cluster.has_graph and cluster.devices_per_node == 1,
        "cluster.background": any(other.plan for other in cluster.background),
    }
    return next((key for key, is_set in keys.items() if is_set), None)


def domain_nodes(cluster: ClusterSection) -> int:
    """Nodes per NVLink domain in the prediction [1]."""
    return 1 if host_level_key(cluster) else wanted_nodes(cluster)


def as_domains(cluster: ClusterSection) -> ClusterSection:
    """The cluster with each NVLink domain written as one node."""
    hosts, network = domain_nodes(cluster), cluster.network
    if hosts == 1:
        return cluster
    return cluster.with_derived(
        nodes=ceil(cluster.nodes / hosts),
        devices_per_node=hosts * cluster.devices_per_node,
        network=network
        and network.with_derived(adapters_per_node=hosts * network.adapters_per_node),
    )
