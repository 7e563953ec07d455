"""Sample random networks: a topology, a host count and a link rate.

Rates are capped so that the total stays within what one machine can forward.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds, parse_quantity
from tools.studies.study_records import PlanTable

TOPOLOGIES = ("ring", "wheel", "star", "random")
_RATE_RANGE_MBPS = (50, 500)


class SampledNetwork(NamedTuple):
    """A randomly drawn network; `config` holds the keys of a plan's `[cluster.network]`."""

    num_hosts: Count
    rate_mbps: int
    config: PlanTable

    def bytes_in_time(self, time: Seconds) -> Bytes:
        """Return the bytes that one link carries in `time`."""
        return time * self.bandwidth

    @property
    def bandwidth(self) -> BytesPerSecond:
        """The bandwidth of every link [B/s]."""
        return parse_quantity(f"{self.rate_mbps} Mbit/s", "B/s")


def sample_network(
    rng: Random, topology: str, num_hosts: int, max_total_mbps: int
) -> SampledNetwork:
    """Sample a network with a log-uniform link rate."""
    low, high = _RATE_RANGE_MBPS
    high = min(high, max_total_mbps // num_hosts)
    rate_mbps = round(low * (high / low) ** rng.random() / 10) * 10
    config: PlanTable = {
        "topology": topology,
        "link": "ethernet-1",
        "bandwidth": f"{rate_mbps} Mbit/s",
        "multipath": "one",
        "placement": "rank",  # so that messages share links
    }
    if topology == "random":
        config |= {"probability": rng.choice((0.3, 0.4, 0.5)), "seed": rng.randrange(99)}
    return SampledNetwork(num_hosts, rate_mbps, config)


def traffic_factor(algorithm: str, num_hosts: Count) -> float:
    """Return roughly the bytes that the busiest port sends per byte of an all-reduce."""
    if algorithm == "parameter-server":
        return 2 * (num_hosts - 1)
    if algorithm == "tree":
        return 2 * (int(num_hosts) - 1).bit_length()
    return 2 * (num_hosts - 1) / num_hosts
