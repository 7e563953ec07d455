"""Omni-Path, on which NCCL has reached only a small part of the line rate.

All evidence is from one site, whose NCCL used one of a node's four NICs. No known run supports the
line rate, so a node has that site's rate until its own is stated or measured. CPUs and MPI keep
the line rate.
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
from rehearsal.units import BytesPerSecond, Ratio, parse_quantity

OMNI_PATH = "omni-path-100"

# The bus bandwidth of an all-reduce of 4 GB on four nodes of Jean Zay, with eight A100 each
# (bigscience-workshop/bigscience @9e64ede, experiments/bandwidth).
NCCL_RATE: BytesPerSecond = parse_quantity("5.06 GB/s", "B/s")


def with_assumed_rate(profile: Profile, section: ClusterSection) -> Profile:
    """Return the profile with NCCL's known rate, if the cluster has unmeasured Omni-Path."""
    network = section.network
    if network is None or catalogue.get_link(network.link).name != OMNI_PATH:
        return profile
    cluster = build_cluster(section)
    runs_nccl = not (cluster.device.is_cpu or cluster.backend)
    if not runs_nccl or cluster.network.bus_bandwidth or _is_measured(profile):
        return profile
    if node_bandwidth(cluster, profile) <= NCCL_RATE:
        return profile
    return _add_rate(IdentityKey(profile))


@lru_cache(maxsize=32)  # the cost model's caches are keyed by the identity of the profile
def _add_rate(key: IdentityKey) -> Profile:
    profile: Profile = key.value
    return replace(profile, assumed_rates={OMNI_PATH: NCCL_RATE})


def has_unmeasured_omni_path(cluster: Cluster, profile: Profile) -> bool:
    """Return whether messages cross Omni-Path at the assumed rate."""
    network = cluster.network
    is_assumed = network.name in profile.assumed_rates and not network.bus_bandwidth
    return is_assumed and cluster.num_nodes > 1


def find_line_rate_ratio(
    cluster: Cluster, profile: Profile, max_rate: BytesPerSecond = inf
) -> Ratio:
    """Return the time per byte at the rate of InfiniBand ÷ the predicted one; 1 on other links.

    Args:
        max_rate: The rate of the slowest other link on the path.
    """
    if not has_unmeasured_omni_path(cluster, profile):
        return 1.0
    rate = min(node_bandwidth(cluster, replace(profile, assumed_rates={})), max_rate)
    return min(NCCL_RATE / rate, 1.0)


def _is_measured(profile: Profile) -> bool:
    """Return whether a profile has a fit to Omni-Path, or to an unnamed link that may be it."""
    if not profile.followed_rates:
        return OMNI_PATH in profile.links
    for network, _, outcome in profile.followed_rates:
        may_be_unnamed = not network.is_link_stated and outcome in {"measured", "kept"}
        if network.link == OMNI_PATH or may_be_unnamed:
            return True
    return False
