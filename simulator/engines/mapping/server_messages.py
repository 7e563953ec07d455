"""Messages between nodes and the hosts of parameter servers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.mapping.endpoint_costs import EndpointCosts
from rehearsal.simulator.engines.mapping.mesh import DeviceGroup
from rehearsal.simulator.pricing.parameter_servers import ParameterServers, place_servers
from rehearsal.simulator.primitives.workload import Message


def build_server_round(
    message: Message,
    groups: Sequence[DeviceGroup],
    endpoint_costs: EndpointCosts,
    servers: ParameterServers,
    first_node: int,
) -> tuple[DeviceGroup, Round]:
    """Return the devices that push or pull for their nodes, and their messages.

    A node first reduces across its replicas. It then sends and receives through one device per NIC,
    each with an equal fraction of the bytes.
    """
    device_nodes = [node for group in groups for node in endpoint_costs.node_indices(group)]
    nodes, devices_on_node = np.unique(device_nodes, return_counts=True)
    num_servers = len(servers.shard_fractions)
    server_offsets = place_servers(
        num_servers, servers.cluster.num_nodes, is_dedicated=servers.is_dedicated
    )
    server_nodes = first_node + np.array(server_offsets)
    worker, server = np.repeat(nodes, num_servers), np.tile(server_nodes, len(nodes))
    size = np.outer(
        message.bytes_accessed * devices_on_node / servers.replicas_per_node,
        servers.shard_fractions,
    ).ravel()
    is_remote = (worker != server) & (size > 0)
    num_nics = min(endpoint_costs.nics_per_node, endpoint_costs.devices_per_node)
    endpoints = np.stack([worker[is_remote], server[is_remote]]) * endpoint_costs.devices_per_node
    endpoints = (
        endpoints[:, :, np.newaxis]
        + np.arange(num_nics) * endpoint_costs.devices_per_node // num_nics
    ).reshape(2, -1)
    used_devices, indices = np.unique(endpoints, return_inverse=True)
    sender, receiver = indices.reshape(2, -1)
    if message.pattern == "pull":
        sender, receiver = receiver, sender
    sizes = np.repeat(size[is_remote] / num_nics, num_nics)
    return tuple(used_devices.tolist()), Round(sender, receiver, sizes, 1)
