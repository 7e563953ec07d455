"""Messages between nodes and the hosts of parameter servers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.cost_models.collectives.rounds import Round
from rehearsal.simulator.engines.mapping.hosts import Hosts
from rehearsal.simulator.engines.mapping.mesh import Group
from rehearsal.simulator.pricing.servers import Servers, server_nodes
from rehearsal.simulator.primitives.workload import Message


def server_messages(
    message: Message, groups: Sequence[Group], hosts: Hosts, servers: Servers, home: int
) -> tuple[Group, Round]:
    """Devices that send a push or a pull for their nodes, and the messages of these.

    A node adds what its devices have in common. It sends and receives by as many of
    them as it has adapters, each with an equal part.

    Args:
        message: of each device.
        groups: all devices that push, or pull, at once.
        hosts: which devices share a node, and its adapters.
        servers: of the plan.
        home: the first of the plan's nodes.
    """
    devices = [node for group in groups for node in hosts.nodes(group)]
    nodes, number = np.unique(devices, return_counts=True)
    count = len(servers.held)
    places = server_nodes(count, servers.cluster.num_nodes, is_dedicated=servers.is_dedicated)
    of_server = home + np.array(places)
    worker, server = np.repeat(nodes, count), np.tile(of_server, len(nodes))
    size = np.outer(message.size * number / servers.copies, servers.held).ravel()
    is_sent = (worker != server) & (size > 0)
    lanes = min(hosts.adapters, hosts.per_node)
    ends = np.stack([worker[is_sent], server[is_sent]]) * hosts.per_node
    ends = (ends[:, :, np.newaxis] + np.arange(lanes) * hosts.per_node // lanes).reshape(2, -1)
    used, place = np.unique(ends, return_inverse=True)
    sender, receiver = place.reshape(2, -1)
    if message.pattern == "pull":
        sender, receiver = receiver, sender
    sizes = np.repeat(size[is_sent] / lanes, lanes)
    return tuple(used.tolist()), Round(sender, receiver, sizes, 1)
