"""The sends between nodes that make up a push to parameter servers, or a pull from them."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.mapping.device_groups import DeviceGroup
from rehearsal.simulator.engines.mapping.ring_planning import RingPlanner
from rehearsal.simulator.pricing.server_exchange import ServerExchange
from rehearsal.simulator.primitives.workload import Message


def build_server_round(
    message: Message,
    groups: Sequence[DeviceGroup],
    ring_planner: RingPlanner,
    exchange: ServerExchange,
    first_node: int,
) -> tuple[DeviceGroup, Round]:
    """Return the devices and sends of one push to, or pull from, parameter servers.

    A node first reduces across its replicas. It then sends and receives through one device per NIC,
    each with an equal fraction of the bytes.
    """
    endpoint_costs = ring_planner.endpoint_costs
    device_nodes = [node for group in groups for node in endpoint_costs.node_indices(group)]
    nodes, devices_on_node = np.unique(device_nodes, return_counts=True)
    servers = exchange.servers
    server_nodes = first_node + np.array(servers.nodes)
    worker, server = np.repeat(nodes, len(server_nodes)), np.tile(server_nodes, len(nodes))
    node_bytes = message.num_bytes * devices_on_node / exchange.replicas_per_node
    size = np.outer(node_bytes, servers.shard_fractions).ravel()
    is_remote = (worker != server) & (size > 0)
    num_nics = min(endpoint_costs.nics_per_node, endpoint_costs.devices_per_node)
    endpoints = np.stack([worker[is_remote], server[is_remote]]) * endpoint_costs.devices_per_node
    nic_offsets = ring_planner.nic_ranks(endpoint_costs.devices_per_node, num_nics)
    endpoints = (endpoints[:, :, np.newaxis] + nic_offsets).reshape(2, -1)
    used_devices, indices = np.unique(endpoints, return_inverse=True)
    sender, receiver = indices.reshape(2, -1)
    if message.pattern == "pull":
        sender, receiver = receiver, sender
    sizes = np.repeat(size[is_remote] / num_nics, num_nics)
    return tuple(used_devices.tolist()), Round(sender, receiver, sizes, 1)
