"""The least time in which routed messages pass the windows of their connections.

`timing/connection_and_host_limits.py` gives the rate of a connection. Here it gets the latency of
each route, so the result is the same whether the link, an edge of a graph or the way between sites
has it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import inf

import numpy as np

from rehearsal.simulator.engines.network import Router, Traffic
from rehearsal.simulator.engines.network.byte_stream_latency import LinkUses
from rehearsal.simulator.engines.routing.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.engines.routing.node_bandwidth import get_whole_network
from rehearsal.units import BytesPerSecond, Seconds


def send_window_time(router: Router, costs: EndpointCosts, traffic: Traffic) -> Seconds:
    """Return the least time of sends between pairs of GPUs, with a connection per NIC of each."""
    if costs.connection_limit(sum_link_latencies(router)) == inf:
        return 0.0
    num_nics = max(costs.nics_per_node / costs.gpus_per_node, 1)
    rounds = _iter_uses(router, costs, traffic, 1, costs.connection_limit)
    return max((uses.busiest_time for uses in rounds), default=0.0) / num_nics


def collective_window_time(
    router: Router, costs: EndpointCosts, traffic: Traffic, layout: MessageLayout
) -> Seconds:
    """Return the least time of a collective's bytes; 0 if no window binds."""
    if layout.pattern == "all-to-all":  # every two GPUs have their own connection
        return send_window_time(router, costs, traffic)
    return sum(uses.busiest_time for uses in iter_channel_uses(router, costs, traffic, layout))


def iter_channel_uses(
    router: Router, costs: EndpointCosts, traffic: Traffic, layout: MessageLayout
) -> Iterator[LinkUses]:
    """Yield, for each round, how long its sends need the channels between two nodes."""
    if costs.channel_limit(1, sum_link_latencies(router)) == inf:
        return
    devices = np.array(layout.groups)
    node = devices[0, 0] // costs.gpus_per_node
    is_local = devices // costs.gpus_per_node == node
    num_nics = costs.nics_per_node * len(set(devices[is_local])) / costs.gpus_per_node
    # The rings of one process group have the same devices.
    local_groups = devices[is_local.any(1)]
    num_process_groups = len(set(local_groups.min(1)))
    limit = partial(costs.channel_limit, max(num_nics, len(local_groups)) / num_process_groups)
    # The routed groups, which may be channels of the layout's, share the node's connections.
    num_routed = int((traffic.rounds.endpoints // costs.gpus_per_node == node).any(1).sum())
    for uses in _iter_uses(router, costs, traffic, costs.gpus_per_node, limit):
        yield uses._replace(time=uses.time * num_routed / num_process_groups)


def sum_link_latencies(router: Router) -> Seconds:
    """Return the latency of a route over all links between nodes, which bounds any other."""
    return float(get_whole_network(router).network.latency.sum())


def _iter_uses(
    router: Router,
    costs: EndpointCosts,
    traffic: Traffic,
    block_size: int,
    limit: Callable[[Seconds], BytesPerSecond],
) -> Iterator[LinkUses]:
    """Yield each round's times if each group has a connection between two blocks of GPUs."""
    for sender, receiver, size in traffic.rounds.iter_sends():
        is_remote = sender // costs.gpus_per_node != receiver // costs.gpus_per_node
        if is_remote.any():
            # The sends are listed group by group. Those of one group between the same two blocks
            # share a connection, and so its window.
            group = np.arange(len(size)) * len(traffic.rounds.endpoints) // len(size)
            keys = np.c_[sender // block_size, receiver // block_size, group][is_remote]
            pairs, pair = np.unique(keys, axis=0, return_inverse=True)
            pair = pair.ravel()
            latencies = router.routes(block_size * pairs[:, :2]).latency
            rates = np.array(list(map(limit, latencies)))
            yield LinkUses(np.flatnonzero(is_remote), pair, size[is_remote] / rates[pair])
