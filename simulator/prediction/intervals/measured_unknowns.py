"""Narrow the ends of an unknown by what a plan's profile states or has measured."""

from __future__ import annotations

from math import log2

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.measured_links import find_closest_measurement
from rehearsal.simulator.prediction.intervals.shared_fabric import count_fitted_nodes
from rehearsal.simulator.prediction.intervals.table import Unknown
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import slowdown_parameters
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.units import Ratio

_NETWORK_PARAMETERS = ("site.network", "site.tcp")
_LOSS_PER_DOUBLING: Ratio = 1.15
"""The assumed slow end of a network's time per byte on twice the measured nodes."""


def can_show(measurement: StoredMeasurement, unknown: Unknown) -> bool:
    """Return whether a run of this kind can tell the value of an unknown."""
    if measurement.is_profiled and "site.host" in unknown.varies:  # the profiler slows the host
        return False
    if measurement.is_one_rank:  # it sends nothing, and has the host to itself
        return unknown.method == "one-rank"
    return bool(unknown.method)


def narrow_unknown(unknown: Unknown, plan: ResolvedPlan) -> Unknown:
    """Return an unknown without the parameters that the profile states, and with its own ends."""
    if unknown.varies[0] not in slowdown_parameters():
        return unknown
    varies = [name for name in unknown.varies if name not in plan.profile.stated_parameters]
    unknown = unknown._replace(varies=varies)
    if not varies:
        return unknown
    cluster = plan.built_cluster
    if varies[0] in _NETWORK_PARAMETERS and find_closest_measurement(cluster, plan.profile):
        return narrow_network(unknown, cluster, plan.profile)
    calibration = get_calibration_record(plan.profile, cluster.device)
    if calibration is None or varies[0] not in calibration.spreads:
        return unknown
    if not any(can_show(run, unknown) for run in calibration.runs):
        return unknown
    share = min(calibration.spreads[varies[0]], 1.0)
    return unknown._replace(fast=unknown.fast**share, slow=unknown.slow**share)


def narrow_network(unknown: Unknown, cluster: Cluster, profile: Profile) -> Unknown:
    """Return the rate between nodes with the ends that a measurement leaves; others unchanged."""
    measurement = find_closest_measurement(cluster, profile)
    if measurement is None or unknown.varies[0] not in _NETWORK_PARAMETERS:
        return unknown
    fast, slow = measurement.time_range
    if measurement.is_lower_bound:  # the network may be any amount faster
        fast = min(fast, unknown.fast)
    if cluster.network.kind in RDMA_KINDS:
        doublings = log2(cluster.num_nodes / max(count_fitted_nodes(cluster, profile), 1))
        slow *= _LOSS_PER_DOUBLING ** max(doublings, 0.0)
    elif measurement.is_lower_bound:  # a fit tries no host as slow as the slowest over TCP
        slow = unknown.slow
    return unknown._replace(fast=fast, slow=min(slow, unknown.slow))
