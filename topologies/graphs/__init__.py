"""Network graphs of hosts, switches and links: generators, metrics and routing."""

from rehearsal.topologies.graphs.network import (
    Cable,
    GraphError,
    Network,
    PartitionError,
    build_network,
)
from rehearsal.topologies.graphs.routing import Routes, compute_routes
from rehearsal.topologies.graphs.topology_metrics import TopologyMetrics, compute_metrics
from rehearsal.topologies.graphs.topology_registry import (
    NETWORK_FAMILIES,
    build_topology,
    describe_topologies,
)

__all__ = [
    "NETWORK_FAMILIES",
    "Cable",
    "GraphError",
    "Network",
    "PartitionError",
    "Routes",
    "TopologyMetrics",
    "build_network",
    "build_topology",
    "compute_metrics",
    "compute_routes",
    "describe_topologies",
]
