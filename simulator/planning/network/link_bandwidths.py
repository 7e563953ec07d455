"""The bandwidths that the links of a cluster's topology graph get."""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import NamedTuple

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.units import BytesPerSecond

# The multiple of the NIC bandwidth that stands in for a missing intra-node fabric.
_NO_FABRIC_BANDWIDTH_FACTOR = 1000.0


class LinkBandwidths(NamedTuple):
    """Effective link bandwidths for large messages.

    Fields:
        network: Per NIC and direction [B/s].
        fabric: From one GPU to all other GPUs of its node [B/s].
        at_line_rate: Returns `network` for a NIC of another line rate. Default: in proportion.
    """

    network: BytesPerSecond
    fabric: BytesPerSecond
    at_line_rate: Callable[[BytesPerSecond], BytesPerSecond] | None = None


def datasheet_bandwidths(cluster: ClusterSection) -> LinkBandwidths:
    """Return each link's data sheet bandwidth times its efficiency [B/s]."""
    hardware = build_cluster(cluster)
    network = hardware.network
    fabric = hardware.fabric
    return LinkBandwidths(
        network.efficiency * network.bandwidth, fabric.efficiency * fabric.bandwidth
    )


def fabric_bandwidth(bandwidths: LinkBandwidths) -> BytesPerSecond:
    """Return the intra-node bandwidth; without a fabric it is never the bottleneck."""
    if isfinite(bandwidths.fabric):
        return bandwidths.fabric
    nic_bandwidth = bandwidths.network if isfinite(bandwidths.network) else 1.0
    return _NO_FABRIC_BANDWIDTH_FACTOR * nic_bandwidth
