"""Time of point-to-point transfers on an idle network.

The caller passes the bandwidth that the sender gets, which includes its fraction of the node's
NICs.

Limits: contention is left to the network simulation.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.units import Bytes, BytesPerSecond, Seconds


def transfer_time(size: Bytes, latency: Seconds, bandwidth: BytesPerSecond) -> Seconds:
    """Time of one message over an idle route with bottleneck `bandwidth`.

    T = α + S / bandwidth

    Assumes: the receiver has posted its receive.

    Source: Hockney's model, Parallel Computing 20(3), 1994.

    >>> transfer_time(1e9, latency=0.5, bandwidth=1e9)
    1.5
    """
    return latency + size / bandwidth


def exchange_time(
    device_bytes: Bytes,
    node_bytes: Bytes,
    latency: Seconds,
    *,
    intra_node_bandwidth: BytesPerSecond,
    inter_node_bandwidth: BytesPerSecond,
) -> Seconds:
    """Time of a concurrent exchange between neighbours.

    T = α + max(D / inside, N / outside)

    Args:
        device_bytes: D, the most that one device sends or receives.
        node_bytes: N, the most that one node sends to or receives from other nodes.
        intra_node_bandwidth: `inside`, the link of one device.
        inter_node_bandwidth: `outside`, all NICs of one node.

    Assumes: links are full duplex, and the busiest ports are the bottleneck.

    Source: the α-β model, applied to the busiest device and the busiest node.

    >>> exchange_time(1e9, 2e9, 0.5, intra_node_bandwidth=1e9, inter_node_bandwidth=1e9)
    2.5
    """
    return latency + maximum(device_bytes / intra_node_bandwidth, node_bytes / inter_node_bandwidth)
