"""Build the cluster's topology graph: inter-node network, intra-node links and routes.

This module imports NumPy, so it is loaded only for plans that set a topology.

Limits: graph links add only `hop_latency`. The per-message latency, software included, belongs to
the link type and is added by the cost model.
"""

from __future__ import annotations

from functools import lru_cache

from rehearsal.simulator.planning.network.inter_node_graph import RAIL_OPTIMIZED, count_most_ports
from rehearsal.simulator.planning.network.intra_node_graph import build_intra_node_graph
from rehearsal.simulator.planning.network.link_bandwidths import (
    LinkBandwidths,
    datasheet_bandwidths,
)
from rehearsal.simulator.planning.network.routed_graph import (
    DEFAULT_PLACEMENT,
    NodePlacement,
    build_routed_network,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.routed_network import RoutedNetwork


def build_cluster_graph(
    cluster: ClusterSection,
    bandwidths: LinkBandwidths | None = None,
    *,
    seed: int = 0,
    placement: NodePlacement = DEFAULT_PLACEMENT,
) -> ClusterGraph | RoutedNetwork | None:
    """Build the topology graph of all GPUs, or return None if the plan sets no topology.

    The endpoints are GPUs, numbered node by node. With one GPU per node or a rail-optimized
    topology, the inter-node network is the whole graph.

    Args:
        bandwidths: Defaults to the data sheet values.
        seed: Seed of the path hash for ECMP routing.

    Raises:
        GraphError: If the plan describes no valid graph.
    """
    if not cluster.has_graph:
        return None
    bandwidths = bandwidths or datasheet_bandwidths(cluster)
    routed_network = build_routed_network(cluster, bandwidths, seed=seed, placement=placement)
    network = cluster.network
    is_single_gpu_node = cluster.node is None and cluster.gpus_per_node == 1
    if is_single_gpu_node or (network and network.topology == RAIL_OPTIMIZED):
        return routed_network
    node = build_intra_node_graph(cluster, bandwidths, count_most_ports(routed_network.network))
    # 0 stands for all hosts, since servers and background traffic use those beyond the job's.
    num_nodes = 0 if placement.num_servers or cluster.background else cluster.nodes
    return _build_machine_cached(inter_node=routed_network, node=node, num_nodes=num_nodes)


# Routes and ring orders are cached by the identity of the graph, so equal hardware must
# give the same object. Each cache is keyed only by what its graph depends on: a plan
# with another GPU or layout keeps the network, one with another network the node.
_build_machine_cached = lru_cache(maxsize=4)(ClusterGraph)
