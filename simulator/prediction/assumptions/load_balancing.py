"""What a prediction assumes about the load balancing of an Ethernet fabric.

`multipath = "split"` stands for adaptive routing or packet spraying. Ethernet switches hash their
flows unless they are bought and tuned to do better, so there the default is an assumption. EFA,
TCPXO and Slingshot come with their own load balancing, and are not counted as Ethernet here.
"""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.short_keys import MULTIPATH_KEY, QUEUE_PAIRS_KEY
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import RDMA_KINDS, Link

PERFECT_BALANCE = Assumption(
    MULTIPATH_KEY,
    "split",
    "hardware",
    "the Ethernet balances its load perfectly, unlike plain ECMP",
)
_TIERED_TOPOLOGIES = frozenset({"leaf-spine", "clos", "fat-tree", "rail-optimized", "dragonfly"})


def iter_load_balancing(cluster: ClusterSection) -> Iterator[Assumption]:
    """Yield the unstated setting that decides how evenly a fabric's uplinks are loaded, if any."""
    network = cluster.network
    if network is None or not has_switch_tiers(cluster):
        return
    link = catalogue.get_link(network.link)
    if "multipath" not in network.model_fields_set:
        if is_roce(link) or link.name.startswith("ethernet-"):
            yield PERFECT_BALANCE
    elif network.multipath == "hashed" and link.kind in RDMA_KINDS and not network.queue_pairs:
        yield Assumption(QUEUE_PAIRS_KEY, 1, "hardware", "one queue pair per connection")


def is_roce(link: Link) -> bool:
    """Return whether a link is RDMA over Ethernet."""
    return "roce" in link.name.split("-")


def has_switch_tiers(cluster: ClusterSection) -> bool:
    """Return whether the network has cables between switches, on which flows can collide."""
    network = cluster.network
    if network is None or cluster.nodes == 1:
        return False
    if not network.has_own_graph:
        return network.topology in _TIERED_TOPOLOGIES and network.spines != 0
    from rehearsal.simulator.planning.network.inter_node_graph import load_own_graph  # noqa: PLC0415 - NumPy

    graph = load_own_graph(network)
    return bool(((graph.source >= graph.num_hosts) & (graph.target >= graph.num_hosts)).any())
