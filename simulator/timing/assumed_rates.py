"""Links on which NCCL has reached only a small part of the line rate.

The catalogue gives such a link an `nccl_rate`. A node has that rate until its own is stated or
measured. CPUs and MPI keep the line rate.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from math import inf

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import BytesPerSecond


def get_nccl_rate(section: ClusterSection) -> BytesPerSecond:
    """Return the `nccl_rate` of a cluster's network; infinite if it has none."""
    return catalogue.get_link(section.network.link).nccl_rate if section.network else inf


def with_assumed_rate(profile: Profile, section: ClusterSection) -> Profile:
    """Return the profile with NCCL's known rate, if the cluster's link has one and needs it."""
    rate = get_nccl_rate(section)
    if rate == inf:
        return profile
    cluster = build_cluster(section)
    link = cluster.network
    runs_nccl = not (cluster.device.is_cpu or cluster.backend)
    if not runs_nccl or link.bus_bandwidth or _is_measured(link.name, profile):
        return profile
    if node_bandwidth(cluster, profile) <= rate:
        return profile
    return _add_rate(IdentityKey(profile), link.name, rate)


@lru_cache(maxsize=32)  # the cost model's caches are keyed by the identity of the profile
def _add_rate(key: IdentityKey, link_name: str, rate: BytesPerSecond) -> Profile:
    profile: Profile = key.value
    return replace(profile, assumed_rates={link_name: rate})


def has_assumed_rate(cluster: Cluster, profile: Profile) -> bool:
    """Return whether messages cross a link at its `nccl_rate`."""
    network = cluster.network
    is_assumed = network.name in profile.assumed_rates and not network.bus_bandwidth
    return is_assumed and cluster.num_nodes > 1


def _is_measured(link_name: str, profile: Profile) -> bool:
    """Return whether a profile has a fit to a link, or to an unnamed link that may be it."""
    if not profile.followed_rates:
        return link_name in profile.links
    for network, _, outcome in profile.followed_rates:
        may_be_unnamed = not network.is_link_stated and outcome in {"measured", "kept"}
        if network.link == link_name or may_be_unnamed:
            return True
    return False
