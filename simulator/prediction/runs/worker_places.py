"""Placement of multi-node workers on the plan's network graph."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from rehearsal.simulator.engines.mapping.rings import NodeOrder
from rehearsal.simulator.engines.mapping.routing import NetworkPlacement, build_network_placement
from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.link_loads import compute_link_loads
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile

_LOAD_ROUNDING_DIGITS = 9  # hides the order of summation


@dataclass(frozen=True, slots=True, eq=False)
class WorkerStepSpec:
    """The plan and placement of one worker's local step.

    Fields:
        placement: Location on the shared network. None for a network of its own.
    """

    plan: Plan
    placement: NetworkPlacement | None = None


def place_workers(
    plan: Plan, single_worker_plan: Plan, cluster: Cluster, profile: Profile, seed: int
) -> list[WorkerStepSpec]:
    """Place each multi-node worker on its hosts of the plan's topology graph.

    Workers whose hosts are connected identically share one step spec.

    Raises:
        Infeasible: Failed links separate the hosts of a worker.
    """
    # A worker's own messages do not use the parameter servers' transport (gRPC).
    cluster = replace(cluster, network=single_worker_plan.build_cluster().network)
    cluster_placement = build_network_placement(plan.cluster, cluster, profile, seed)
    spec_by_topology: dict[tuple[NodeOrder, bytes], WorkerStepSpec] = {}
    step_specs = []
    for first_node in range(0, cluster.num_nodes, single_worker_plan.cluster.nodes):
        nodes = range(first_node, first_node + single_worker_plan.cluster.nodes)
        order = plan.synchronization.ring_order
        if not isinstance(order, str):
            order = tuple(node - first_node for node in order if node in nodes)
        key = (
            order,
            _topology_fingerprint(cluster_placement.router, nodes, cluster.devices_per_node),
        )
        if key not in spec_by_topology:
            worker_plan = single_worker_plan.replace({"synchronization.ring_order": order})
            placement = cluster_placement._replace(
                first_device=first_node * cluster.devices_per_node
            )
            spec_by_topology[key] = WorkerStepSpec(worker_plan, placement)
        step_specs.append(spec_by_topology[key])
    return step_specs


def _topology_fingerprint(router: Router, nodes: range, devices_per_node: int) -> bytes:
    """Return a fingerprint of the links between some nodes, ignoring link indices.

    Every host pair sends a distinct random amount, so a link's load identifies the pairs that share
    it.
    """
    hosts = np.arange(nodes.start, nodes.stop)
    if isinstance(router, ClusterGraph):
        router = router.inter_node
    else:  # its hosts are devices
        hosts = np.arange(nodes.start * devices_per_node, nodes.stop * devices_per_node)
    assert isinstance(router, RoutedNetwork)
    endpoints = np.stack(np.meshgrid(hosts, hosts), -1).reshape(-1, 2)
    amounts = np.random.default_rng(0).random(len(endpoints))
    try:
        load = compute_link_loads(router, endpoints, amounts)
    except PartitionError as error:
        raise Infeasible(str(error)) from None
    network = router.network
    link_table = np.stack([load.round(_LOAD_ROUNDING_DIGITS), network.bandwidth, network.latency])
    used_links = link_table[:, load > 0]
    return used_links[:, np.lexsort(used_links)].tobytes()
