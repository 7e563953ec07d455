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
        node = devices[0, 0] // costs.devices_per_node
        is_local = devices // costs.devices_per_node == node
        num_nics = costs.nics_per_node * len(set(devices[is_local])) / costs.devices_per_node
        time /= CHANNELS_PER_NIC * max(num_nics, int(is_local.any(1).sum()))
        # The routed groups, which may be channels of the layout's, share the node's connections.
        time *= int((traffic.rounds.endpoints // costs.devices_per_node == node).any(1).sum())
    return time + sum_route_latencies(router, traffic) if time else 0.0


def sum_route_latencies(router: Router, traffic: Traffic) -> Seconds:
    """Return the latency of the routes over all rounds of a collective."""
    time = 0.0
    for round_, (*ends, size) in zip(traffic.rounds, traffic.rounds.iter_sends(), strict=True):
        if len(size):  # each round waits for the mean hop of its slowest group
            latency = router.routes(np.transpose(ends)).latency
            time += round_.count * latency.reshape(len(traffic.rounds.endpoints), -1).mean(1).max()
    return float(time)


def _iter_round_times(
    router: Router, costs: EndpointCosts, traffic: Traffic, block_size: int
) -> Iterator[Seconds]:
    """Yield each round's time if each group had one connection between two blocks of GPUs."""
    if costs.connection_limit(get_whole_network(router).network.latency.sum()) == inf:
        return  # not even on a route over all links
    for sender, receiver, size in traffic.rounds.iter_sends():
        is_remote = sender // costs.devices_per_node != receiver // costs.devices_per_node
        if is_remote.any():
            group = np.arange(len(size)) * len(traffic.rounds.endpoints) // len(size)
            keys = np.c_[sender // block_size, receiver // block_size, group][is_remote]
            pairs, pair = np.unique(keys, axis=0, return_inverse=True)
            rates = map(costs.connection_limit, router.routes(block_size * pairs[:, :2]).latency)
            yield float(np.max(np.bincount(pair.ravel(), size[is_remote]) / list(rates)))
