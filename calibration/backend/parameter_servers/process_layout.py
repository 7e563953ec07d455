"""The host and server processes that a plan needs in addition to its workers.

A host is a node's CPU process. Global ranks list workers, then hosts, then dedicated servers. If
devices sum the gradients, hosts exist only to be servers. A single node then needs none, because
each device updates the parameters that it sums.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.planning.network.worker_layout import place_servers
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan


class ProcessLayout(NamedTuple):
    """The counts and global ranks of a plan's worker, node-host and server processes.

    Fields:
        num_hosts: Processes that are not workers: node hosts and servers.
        num_servers: Hosts that store parameters; 0 if the devices store them.
        first_server: Host index of the first server; 0 unless servers are dedicated.
    """

    num_nodes: int
    gpus_per_node: int
    num_hosts: int
    num_servers: int
    first_server: int = 0

    @property
    def num_workers(self) -> int:
        """Number of devices on all nodes."""
        return self.num_nodes * self.gpus_per_node

    def host_rank(self, node: int) -> int:
        """Return the global rank of the CPU process that sums a node's gradients."""
        return self.num_workers + node

    def server_rank(self, index: int) -> int:
        """Return the global rank of a server."""
        return self.host_rank(self.first_server + index)


def build_process_layout(plan: ResolvedPlan) -> ProcessLayout:
    """Count the worker, node-host and parameter-server processes that a plan needs."""
    sync = plan.synchronization
    cluster = plan.built_cluster
    num_nodes = cluster.num_nodes
    num_devices = cluster.gpus_per_node
    num_servers = sync.servers or num_nodes
    if sync.has_central_servers:
        return ProcessLayout(num_nodes, num_devices, num_servers, num_servers)
    if not plan.data_parallel.uses_servers:
        return ProcessLayout(num_nodes, num_devices, 0, 0)
    if sync.sum_on == "host":
        if sync.dedicated_servers:
            return ProcessLayout(
                num_nodes, num_devices, num_nodes + num_servers, num_servers, num_nodes
            )
        return ProcessLayout(num_nodes, num_devices, num_nodes, num_servers)
    if plan.data_parallel.serves_on_devices:
        return ProcessLayout(num_nodes, num_devices, 0, 0)
    return ProcessLayout(num_nodes, num_devices, num_servers, num_servers)


def num_device_ranks(plan: ResolvedPlan) -> int:
    """Return the number of ranks that compute: the workers, and then any separate generators."""
    return plan.world_size + (plan.source.rollout.gpus if plan.source.rollout else 0)


def list_process_nodes(plan: ResolvedPlan) -> list[int]:
    """Return the node of each process. Dedicated servers have nodes after the plan's."""
    layout = build_process_layout(plan)
    sync = plan.synchronization
    nodes = [rank // layout.gpus_per_node for rank in range(num_device_ranks(plan))]
    if sync.dedicated_servers and layout.num_servers:
        nodes += range(layout.num_hosts - layout.num_servers)
        nodes += range(layout.num_nodes, layout.num_nodes + layout.num_servers)
    elif sync.has_central_servers:
        nodes += place_servers(layout.num_hosts, layout.num_nodes)
    else:
        nodes += range(layout.num_hosts)
    return nodes


def num_processes(plan: ResolvedPlan) -> int:
    """Return the number of worker, host and server processes of a plan."""
    return num_device_ranks(plan) + build_process_layout(plan).num_hosts
