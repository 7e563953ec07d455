"""Network graphs of hosts, switches and links: generators, metrics and routing.

Start with `network.py`, the graph itself, and `routed_network.py`, which adds routes from
`routing.py`. `topology_registry.py` maps the names in plans to generators, such as those of
`switched_networks.py` and `direct_networks.py`. `node_graph.py` is the graph inside a node, and
`site_network.py` joins several sites. `simulator/planning/network/` builds a plan's graph from
these and places its nodes on the hosts.
"""

from rehearsal.topologies.graphs.network import GraphError, Network, PartitionError
from rehearsal.topologies.graphs.route_table import Routes
from rehearsal.topologies.graphs.routing import compute_routes
from rehearsal.topologies.graphs.topology_registry import build_topology

__all__ = ["GraphError", "Network", "PartitionError", "Routes", "build_topology", "compute_routes"]
