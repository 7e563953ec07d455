"""The place of a job on a graph whose NVLink domains may span several nodes."""

from __future__ import annotations

from rehearsal.simulator.engines.mapping.cables import host_limits
from rehearsal.simulator.engines.mapping.routing import Place
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.machine import Machine
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.racks import Racks


def in_domains(place: Place, section: ClusterSection, cluster: Cluster, profile: Profile) -> Place:
    """A place on a graph of nodes, with the nodes joined into NVLink domains.

    Args:
        place: of `plan_place`.
        section: the plan's hardware, which counts nodes.
        cluster: built of it; its nodes are the domains.
        profile: constants to price with.
    """
    per_node, per_domain = section.devices_per_node, cluster.devices_per_node
    if per_domain <= per_node:
        return place
    assert isinstance(place.router, Machine | Wiring)
    racks = Racks(place.router, per_node, per_domain)
    return Place(racks, place.first, host_limits(racks, cluster, profile, per_domain))
