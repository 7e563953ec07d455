"""Measure how much emulated network traffic this machine can forward in total.

All hosts of a ring send to their successors at once, at increasing link rates.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

from rehearsal.calibration.backend.network.network import EmulatedNetwork
from rehearsal.calibration.backend.timed.runner import default_link_shape
from rehearsal.topologies.graphs.direct_networks import ring
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.units import Count, Ratio, Seconds, parse_quantity
from tools.studies import results_file
from tools.tcp_flows.traffic import Flow, run_flows

_HOST_COUNTS = (4, 6, 8, 12)
_RATES_MBPS = (200, 300, 400, 500)
_FLOW_TIME: Seconds = 0.8  # at full rate


class CapacityPoint(NamedTuple):
    """The fraction of the link rate that the slowest flow reached, for one ring and rate."""

    num_hosts: Count
    rate_mbps: int
    efficiency: Ratio
    load_average: float


def measure_capacity() -> Iterator[CapacityPoint]:
    """Yield the achieved fraction of the link rate for every ring size and link rate."""
    for num_hosts in _HOST_COUNTS:
        for rate_mbps in _RATES_MBPS:
            yield _measure_ring(num_hosts, rate_mbps)


def _measure_ring(num_hosts: int, rate_mbps: int) -> CapacityPoint:
    bandwidth = parse_quantity(f"{rate_mbps} Mbit/s", "B/s")
    ring_network = RoutedNetwork(network=ring(hosts=num_hosts, bandwidth=bandwidth, latency=0.0))
    shaping = default_link_shape(bandwidth)
    size = round(_FLOW_TIME * bandwidth * shaping.payload_fraction)
    flows = [Flow(host, (host + 1) % num_hosts, size) for host in range(num_hosts)]
    with EmulatedNetwork(ring_network, shaping) as network:
        max_time = max(run_flows(network, flows))
    return CapacityPoint(num_hosts, rate_mbps, _FLOW_TIME / max_time, os.getloadavg()[0])


def format_report(points: list[CapacityPoint]) -> list[str]:
    """Format the forwarding-rate measurements as lines of TOML."""
    title = "Total forwarding rate of this machine, with all hosts of a ring sending at once."
    result_rows = (
        {
            "hosts": int(point.num_hosts),
            "rate": f"{point.rate_mbps} Mbit/s",
            "all": f"{int(point.num_hosts) * point.rate_mbps} Mbit/s",
            "reached": round(point.efficiency, 3),
            "load": round(point.load_average, 2),
        }
        for point in points
    )
    return [*results_file.format_header(title, "capacity"), *results_file.format_rows(result_rows)]
