"""The traffic between nodes of a push to parameter servers, or of a pull from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from rehearsal.simulator.algorithms.collectives.rounds import Round
from rehearsal.simulator.engines.network.traffic import Traffic, busiest_link_time
from rehearsal.simulator.engines.routing.connection_windows import send_window_time
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.message_routing import MessageRouter
from rehearsal.simulator.engines.routing.ring_planning import RingPlanner
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.parameter_servers import count_trips
from rehearsal.simulator.timing.server_exchange import ServerExchange


def route_server_message(
    message: Message,
    groups: Sequence[DeviceGroup],
    exchange: ServerExchange,
    ring_planner: RingPlanner,
    router: MessageRouter,
) -> Traffic:
    """Return the inter-node traffic of a parameter-server push or pull."""
    servers = exchange.servers
    costs = router.endpoint_costs
    devices, round_ = _build_server_round(message, groups, ring_planner, exchange)
    intra_node_time = exchange.intra_node_time(message.pattern, message.num_bytes, message.pair[0])
    # Each TP rank's shard competes for the links, as its pipeline sends do.
    shards_per_node = min(int(exchange.dims.tensor), costs.gpus_per_node)
    num_shards = min(len(groups), shards_per_node)
    shard_round = round_._replace(size=round_.size / num_shards)
    # Nothing crosses the network if the only server is on the sender's node.
    senders = [devices or groups[0]] * num_shards
    links = router.server_router if exchange.sends_from_gpus else router.host_memory_router
    # Gloo's round trip must not count twice.
    crossings = 1 if count_trips(message.pattern) > 1 else None
    traffic = router.route_rounds(senders, [shard_round], 0.0, router=links, crossings=crossings)
    # The routed messages include one trip.
    route_latency = max((float(r.latency.max()) for r in traffic.rounds), default=0.0)
    intra_node_time += (count_trips(message.pattern) - 1) * route_latency
    traffic = router.merge_across_sites(replace(traffic, base_latency=intra_node_time), senders)
    # The TP ranks of a node share its connections, whether or not they are simulated together.
    connection_time = shards_per_node * send_window_time(router.router, costs, traffic)
    span_time = costs.span_time([devices or groups[0]], [round_])
    if servers.link_slowdown > 1:  # for all TP ranks of a node, simulated together or not
        calls = [(traffic, shards_per_node / num_shards)]
        span_time = max(span_time, servers.link_slowdown * busiest_link_time(calls))
    if exchange.sends_from_gpus and devices:
        ends = (round_.sender, round_.receiver)
        port_bytes = max(float(np.bincount(end, round_.size).max()) for end in ends)
        span_time = max(span_time, port_bytes / costs.fabric_limit)
    min_time = max(connection_time, span_time) + traffic.rounds.longest_latency
    return replace(traffic, cpu_cost=costs.cpu_cost(groups), min_time=intra_node_time + min_time)


def _build_server_round(
    message: Message,
    groups: Sequence[DeviceGroup],
    ring_planner: RingPlanner,
    exchange: ServerExchange,
) -> tuple[DeviceGroup, Round]:
    """Return the devices and sends of one push to, or pull from, parameter servers.

    A node first reduces across its replicas. It then sends and receives through one device per NIC,
    each with an equal fraction of the bytes.
    """
    endpoint_costs = ring_planner.endpoint_costs
    device_nodes = [node for group in groups for node in endpoint_costs.node_indices(group)]
    nodes, devices_on_node = np.unique(device_nodes, return_counts=True)
    servers = exchange.servers
    first_node = ring_planner.first_device // endpoint_costs.gpus_per_node
    server_nodes = first_node + np.array(servers.nodes)

    # Each worker node exchanges a shard with each server. A server on the same node needs no link.
    worker = np.repeat(nodes, len(server_nodes))
    server = np.tile(server_nodes, len(nodes))
    node_bytes = message.num_bytes * devices_on_node / exchange.replicas_per_node
    size = np.outer(node_bytes, servers.shard_fractions).ravel()
    is_remote = (worker != server) & (size > 0)

    # Split each of these sends over the NICs. The rows of `endpoints` are workers and servers.
    num_nics = min(endpoint_costs.nics_per_node, endpoint_costs.gpus_per_node)
    endpoints = np.stack([worker[is_remote], server[is_remote]]) * endpoint_costs.gpus_per_node
    nic_offsets = ring_planner.nic_ranks(endpoint_costs.gpus_per_node, num_nics)
    endpoints = (endpoints[:, :, np.newaxis] + nic_offsets).reshape(2, -1)

    # A `Round` refers to its participants by their position in the group.
    used_devices, indices = np.unique(endpoints, return_inverse=True)
    sender, receiver = indices.reshape(2, -1)
    if message.pattern == "pull":
        sender, receiver = receiver, sender
    sizes = np.repeat(size[is_remote] / num_nics, num_nics)
    return tuple(used_devices.tolist()), Round(sender, receiver, sizes, 1)
