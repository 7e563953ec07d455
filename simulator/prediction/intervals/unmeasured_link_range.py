"""How much a prediction depends on a PCIe or network rate that nobody has measured.

Hosts with the same GPUs differ more than sixfold, over PCIe as over TCP.
Intervals and the ranges of ratios therefore include the times on a fast and on a slow host.

The slow TCP host is fitted to the slowest site with published steps, and the fast one to the
fastest known all-reduce. If a measurement has only bounded the rate of the NICs, the range is what
it leaves open. The range of Omni-Path reaches from its assumed rate to that of InfiniBand.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf

from rehearsal.simulator.planning.hardware.pcie_hosts import host_bandwidth_range
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.kinds import has_measured_compute_time
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.connection_and_host_limits import crosses_unmeasured_pcie
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth
from rehearsal.simulator.timing.omni_path import find_line_rate_ratio
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster, Link
from rehearsal.units import BytesPerSecond, Ratio, Seconds, parse_quantity

HostRange = tuple[Ratio, Ratio]
"""A time on a fast and on a slow host, relative to a typical one."""

NO_RANGE: HostRange = (1.0, 1.0)
"""The range of a prediction that does not depend on the host."""

# The rate that gives the fastest known all-reduce over sockets on one interface: 1 GiB in 70.4 ms
# on two A3 nodes (elideng-sg/hypercomputer-internode-deepdive @d9f1e65, assets/lab-06).
_FAST_TCP_HOST = parse_quantity("18 GB/s", "B/s")
# Fitted to the slowest site with published steps, which is one of about twenty: ViT on NC24rs v3
# (Azure/azureml-examples @085cd6e). In nccl-tests, slow hosts reach 1.1 GB/s (NVIDIA/nccl#450).
_SLOW_TCP_HOST = parse_quantity("0.4 GB/s", "B/s")


def pcie_time_range(cluster: Cluster, profile: Profile) -> HostRange:
    """Return the range of the time per byte within a node."""
    calibration = get_calibration_record(profile, cluster.device)
    if not crosses_unmeasured_pcie(cluster, profile) or (
        calibration and "site.fabric" in calibration.names
    ):
        return NO_RANGE
    slow, fast = host_bandwidth_range()
    return max(1 / fast, cluster.fabric.efficiency), 1 / slow  # no host exceeds the line rate


def tcp_time_range(cluster: Cluster, profile: Profile, max_rate: BytesPerSecond = inf) -> HostRange:
    """Return the range of the time per byte between nodes, on a path of at most `max_rate`.

    A slow host adds the same time to every byte, which matters little on a slow link.
    """
    link = cluster.network
    calibration = get_calibration_record(profile, cluster.device)
    is_stated = profile.tcp_slowdown != 1 or profile.tcp_collective_rate < inf
    is_fitted = link.name in profile.links or (calibration and "site.tcp" in calibration.names)
    if cluster.num_nodes == 1 or link.socket_rate == inf or is_stated or is_fitted:
        return NO_RANGE
    link_rate = min(nic_bandwidth(link, profile), max_rate)
    rate = min(link_rate, link.socket_rate)
    added_time = 1 / _SLOW_TCP_HOST - 1 / link.socket_rate
    return rate / min(link_rate, _FAST_TCP_HOST), 1 + rate * added_time


def find_closest_measurement(cluster: Cluster, profile: Profile) -> MeasuredNetwork | None:
    """Return the measurement of a cluster's link that leaves least open of its rate."""
    if cluster.num_nodes == 1 or cluster.network.bus_bandwidth:
        return None
    networks = []
    for network, _, outcome in profile.followed_rates:
        # Earlier formats do not say how much a run depended on the network.
        is_known = network.is_absolute or network.time_range != NO_RANGE
        if is_known and network.link == cluster.network.name and outcome != "capped":
            networks.append(network)
    return min(networks, key=lambda each: each.time_range[1] / each.time_range[0], default=None)


def network_time_range(
    cluster: Cluster, profile: Profile, max_rate: BytesPerSecond = inf
) -> HostRange:
    """Return the range of the time per byte between nodes; `max_rate` is as for TCP."""
    measurement = find_closest_measurement(cluster, profile)
    if measurement and measurement.time_range != NO_RANGE and max_rate == inf:
        return measurement.time_range
    if (ratio := find_line_rate_ratio(cluster, profile, max_rate)) < 1:
        return ratio, 1.0
    return tcp_time_range(cluster, profile, max_rate)


def vary_host(
    predict: Callable[[Profile], Seconds],
    profile: Profile,
    link: Link,
    pcie: HostRange,
    network: HostRange,
) -> HostRange:
    """Return the range of a predicted time, given those of the time per byte.

    Args:
        link: The one between nodes, to which `network` applies.
    """

    def vary(on_pcie: Ratio, on_network: Ratio) -> Profile:
        varied = replace(profile, fabric_slowdown=on_pcie * profile.fabric_slowdown)
        if link.name in profile.assumed_rates and not link.bus_bandwidth:
            rate = profile.assumed_rates[link.name] / on_network
            return replace(varied, assumed_rates={link.name: rate})
        if link.kind in RDMA_KINDS:
            return replace(varied, rdma_factor=on_network)
        return replace(varied, tcp_slowdown=on_network * profile.tcp_slowdown)

    ends = {NO_RANGE, *zip(pcie, network, strict=True)}
    times = {factors: predict(vary(*factors)) for factors in ends}
    fast, slow = (times[factors] / times[NO_RANGE] for factors in zip(pcie, network, strict=True))
    return min(fast, 1.0), max(slow, 1.0)


def find_transfer_ranges(plan: ResolvedPlan) -> tuple[HostRange, HostRange]:
    """Return the ranges over PCIe and between nodes that a step's other errors do not include."""
    cluster = plan.built_cluster
    profile = plan.profile
    if profile.error:  # a profile's own range includes its host
        return NO_RANGE, NO_RANGE
    # The interval of a measured step grows with its exposed communication, which covers PCIe.
    pcie = NO_RANGE if has_measured_compute_time(plan) else pcie_time_range(cluster, profile)
    return pcie, network_time_range(cluster, profile)


def step_time_range(plan: ResolvedPlan) -> HostRange:
    """Return the range of a synchronous step's time."""
    if (ranges := find_transfer_ranges(plan)) == (NO_RANGE, NO_RANGE):
        return NO_RANGE
    predict = partial(step_time_with_profile, plan)
    return vary_host(predict, plan.profile, plan.built_cluster.network, *ranges)


def workers_time_range(plan: ResolvedPlan, breakdown: Breakdown) -> HostRange:
    """Estimate the range of a run from its exposed communication, without further runs."""
    sites = plan.cluster.sites
    max_rate = plan.synchronization.bandwidth or (sites.bandwidth if sites else inf)
    fast, slow = network_time_range(plan.built_cluster, plan.profile, max_rate)
    exposed_fraction = breakdown.exposed_communication_s / breakdown.total
    return 1 + (fast - 1) * exposed_fraction, 1 + (slow - 1) * exposed_fraction
