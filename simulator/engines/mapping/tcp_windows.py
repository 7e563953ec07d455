"""The least time in which routed messages pass their TCP windows.

`connection_bandwidth` gives the rate of one connection. Here it gets the latency of each route, so
the result is the same whether the link, an edge of a graph or the way between sites has it.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

import numpy as np

from rehearsal.simulator.engines.mapping.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.mapping.message_layout import MessageLayout
from rehearsal.simulator.engines.mapping.node_bandwidth import get_whole_network
from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.pricing.transport import CHANNELS_PER_NIC
from rehearsal.topologies.units import Seconds


def send_window_time(router: Router, costs: EndpointCosts, traffic: Traffic) -> Seconds:
    """Return the least time of sends between pairs of GPUs, with a connection per NIC of each."""
    num_nics = max(costs.nics_per_node / costs.devices_per_node, 1)
    return max(_iter_round_times(router, costs, traffic, block_size=1), default=0.0) / num_nics


def collective_window_time(
    router: Router, costs: EndpointCosts, traffic: Traffic, layout: MessageLayout
) -> Seconds:
    """Return the least time of a collective, with its routes' latency; 0 if no window binds.

    A group has `CHANNELS_PER_NIC` connections per NIC to another node, as on a switch. In an
    all-to-all, every two GPUs have their own.
    """
    if layout.pattern == "all-to-all":
        time = send_window_time(router, costs, traffic)
    elif time := sum(_iter_round_times(router, costs, traffic, costs.devices_per_node)):
        devices = np.array(layout.groups)
        is_local = devices // costs.devices_per_node == devices[0, 0] // costs.devices_per_node
        num_nics = costs.nics_per_node * len(set(devices[is_local])) / costs.devices_per_node
        time /= CHANNELS_PER_NIC * max(num_nics, int(is_local.any(1).sum()))
    latencies = (
        round_.count * float(router.routes(np.c_[sender, receiver]).latency.mean())
        for round_, (sender, receiver, _) in zip(
            traffic.rounds, traffic.rounds.iter_sends(), strict=True
        )
        if len(sender)
    )
    return time and time + sum(latencies)


def _iter_round_times(
    router: Router, costs: EndpointCosts, traffic: Traffic, block_size: int
) -> Iterator[Seconds]:
    """Yield each round's time if one connection joined every two blocks of consecutive GPUs."""
    if costs.connection_limit(get_whole_network(router).network.latency.sum()) == inf:
        return  # not even on a route over all links
    for sender, receiver, size in traffic.rounds.iter_sends():
        is_remote = sender // costs.devices_per_node != receiver // costs.devices_per_node
        if is_remote.any():
            blocks = np.c_[sender, receiver][is_remote] // block_size
            pairs, pair = np.unique(blocks, axis=0, return_inverse=True)
            rates = map(costs.connection_limit, router.routes(block_size * pairs).latency)
            yield float(np.max(np.bincount(pair.ravel(), size[is_remote]) / list(rates)))
