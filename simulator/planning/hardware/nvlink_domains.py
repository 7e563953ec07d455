"""NVLink domains that span nodes, as in a GB200 NVL72 rack.

A plan counts hosts, as Slurm does. The cost model treats each domain as one node with the GPUs and
NICs of all its hosts, which is also how NCCL builds its rings and trees (MNNVL).

Limits: a domain consists of consecutive nodes of one site, and only the last may be smaller.
Intra-node graphs and background traffic are modelled per host, so they use no NVLink beyond a node.
`domain_plan.py` says when the exchanges of relaxed schemes do.
"""

from __future__ import annotations

from math import ceil, gcd

from rehearsal.simulator.planning.network.sites import list_site_nodes
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue

GPUS_PER_TRAY = 4
"""GPUs of an NVL72 compute tray. A plan with larger nodes describes domains itself."""


def requested_nodes_per_domain(cluster: ClusterSection) -> int:
    """Return the nodes per NVLink domain, from `cluster.nvlink_domain` or the rack size.

    The default is the largest divisor of the node count that fills more than half a
    rack, as Slurm's `--segment` allocates: 64 nodes get 16 of each rack's 18. Sites of
    different sizes count as their greatest common divisor, since all domains are equal.
    """
    site_nodes = list_site_nodes(cluster)
    gpus_per_node = cluster.gpus_per_node
    if cluster.nvlink_domain is not None:
        return max(min(cluster.nvlink_domain // gpus_per_node, max(site_nodes)), 1)
    nodes_per_rack = load_device(cluster.device).nvlink_domain // gpus_per_node
    if nodes_per_rack < 2 or not 1 < gpus_per_node <= GPUS_PER_TRAY or not has_nvlink(cluster):
        return 1
    num_nodes = gcd(*site_nodes)
    domain_sizes = range(nodes_per_rack, nodes_per_rack // 2, -1)
    divisors = (size for size in domain_sizes if num_nodes % size == 0)
    # Without such a divisor, the nodes are spread evenly over the fewest racks.
    return next(divisors, ceil(num_nodes / ceil(num_nodes / nodes_per_rack)))


def has_nvlink(cluster: ClusterSection) -> bool:
    """Return whether the GPUs of a node exchange data over NVLink, or a rack's counterpart."""
    if cluster.peer_to_peer is False or cluster.backend is not None or cluster.fabric is None:
        return False
    fabric = catalogue.get_link(cluster.fabric)
    device = load_device(cluster.device)
    return fabric.kind == "nvlink" or (device.nvlink_domain > 0 and fabric.name == device.fabric)


def host_level_key(cluster: ClusterSection) -> str | None:
    """Return the plan key, if any, whose use stops NVLink domains from spanning hosts."""
    is_set_by_key = {
        "cluster.topology_file": cluster.topology_file is not None,
        "cluster.node": cluster.node is not None,
        # A node of one GPU has no NVLink port in the graph.
        "cluster.network.topology": cluster.has_graph and cluster.gpus_per_node == 1,
        "cluster.background": any(traffic.plan for traffic in cluster.background),
    }
    return next((key for key, is_set in is_set_by_key.items() if is_set), None)


def nodes_per_domain(cluster: ClusterSection) -> int:
    """Return the number of nodes per NVLink domain that the prediction uses."""
    return 1 if host_level_key(cluster) else requested_nodes_per_domain(cluster)


def with_domains_as_nodes(cluster: ClusterSection) -> ClusterSection:
    """Return the cluster with each NVLink domain represented as one node."""
    hosts_per_domain = nodes_per_domain(cluster)
    network = cluster.network
    if hosts_per_domain == 1:
        return cluster
    if network:
        network = network.with_derived(
            nics_per_node=hosts_per_domain * network.nics_per_node,
            # A measurement within one domain says nothing about the network.
            bus_bandwidth=tuple(
                (num_hosts / hosts_per_domain, bandwidth)
                for num_hosts, bandwidth in network.bus_bandwidth or ()
                if num_hosts > hosts_per_domain
            ),
        )
    return cluster.with_derived(
        nodes=ceil(cluster.nodes / hosts_per_domain),
        gpus_per_node=hosts_per_domain * cluster.gpus_per_node,
        network=network,
    )
