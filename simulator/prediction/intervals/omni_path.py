"""Omni-Path, on which NCCL has reached only a small part of the line rate.

Predictions treat it like InfiniBand, because all evidence is from one site, whose NCCL used one of
a node's four NICs. Until the network is measured, intervals and ranges reach that site's rate.
"""

from __future__ import annotations

from math import inf

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.short_keys import BUS_BANDWIDTH_KEY
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.pricing.link_calibration import nic_bandwidth
from rehearsal.simulator.pricing.measured_rates import load_cluster_profile
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import BytesPerSecond, Ratio, format_exact_quantity, parse_quantity

OMNI_PATH = "omni-path-100"

# Bus bandwidths of all-reduces of 4 GB on four nodes of Jean Zay, with eight A100 and with four
# V100 each (bigscience-workshop/bigscience @9e64ede, experiments/bandwidth).
LOWEST_RATE: BytesPerSecond = parse_quantity("5.06 GB/s", "B/s")
HIGHEST_RATE: BytesPerSecond = parse_quantity("10.6 GB/s", "B/s")

SLOW_OMNI_PATH = Variant(
    {BUS_BANDWIDTH_KEY: format_exact_quantity(LOWEST_RATE, "B/s")}, "Omni-Path's lowest known rate"
)
"""The change that gives a plan that rate."""


def find_omni_path_slowdown(
    cluster: Cluster, profile: Profile, max_rate: BytesPerSecond = inf
) -> Ratio:
    """Return the time per byte at the lowest rate ÷ the predicted one; 1 if that cannot apply.

    Args:
        max_rate: The rate of the slowest other link on the path.
    """
    link = cluster.network
    runs_nccl = not (cluster.device.is_cpu or cluster.backend)
    if cluster.num_nodes == 1 or link.name != OMNI_PATH or not runs_nccl:
        return 1.0
    if link.bus_bandwidth or _is_measured(profile):
        return 1.0
    rate = min(cluster.adapters_per_node * nic_bandwidth(link, profile), max_rate)
    return max(rate / LOWEST_RATE, 1.0)


def has_unmeasured_omni_path(cluster: Cluster, profile: Profile) -> bool:
    """Return whether a prediction assumes a higher rate than NCCL may reach on Omni-Path."""
    return find_omni_path_slowdown(cluster, profile) > 1


def crosses_unmeasured_omni_path(section: ClusterSection) -> bool:
    """Return the same for a plan's `[cluster]`, under the profile that it names."""
    network = section.network
    if section.nodes == 1 or network is None or catalogue.get_link(network.link).name != OMNI_PATH:
        return False
    return has_unmeasured_omni_path(build_cluster(section), load_cluster_profile(section))


def _is_measured(profile: Profile) -> bool:
    """Return whether a profile has a fit to Omni-Path, or to an unnamed link that may be it."""
    if not profile.followed_rates:
        return OMNI_PATH in profile.links
    for network, _, outcome in profile.followed_rates:
        may_be_unnamed = not network.is_link_stated and outcome in {"measured", "kept"}
        if network.link == OMNI_PATH or may_be_unnamed:
            return True
    return False
