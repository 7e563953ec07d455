"""Plot a plan's inter-node network, or the topology of its only node."""

from __future__ import annotations

import os

import numpy as np
from matplotlib.figure import Figure
from numpy.typing import ArrayLike

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.plot.network import draw_network
from rehearsal.simulator.planning.cluster_graph import build_machine, build_routed_network
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.limits import SimulationCost, check_limits
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

_UTILIZATION_LABEL = "link utilization over the {span}"
_NODE_RING_LABEL = "link load of a ring over all nodes (1 = one flow)"
_DEVICE_RING_LABEL = "link load of a ring over all devices (1 = one flow)"
_COST_PER_LINK = 60e-6, 1e3  # minimum CPU time [s] and memory [B] for drawing


class NoNetwork(RehearsalError):  # noqa: N818 - public name
    """A plan without a topology graph to plot."""

    exit_code = 2


def plot_network(
    plan: Plan | CollectivePlan,
    path: str | os.PathLike[str] | None = None,
    *,
    utilization: ArrayLike | None = None,
    seed: int = 0,
) -> Figure:
    """Plot a plan's network, and save it to `path` if given.

    Links are coloured by `utilization`. Without it, the colour is the load of a ring over all nodes
    in the plan's ring order. For a single node, the plot shows the intra-node topology and a ring
    over its devices.

    Args:
        plan: a training or collective plan with a topology graph.
        path: an SVG or PNG file.
        utilization: per link, inter-node links first, then intra-node links.
        seed: seed of the ECMP hash.

    Raises:
        NoNetwork: the plan has no topology graph.
    """
    check_network(plan)
    file = None if path is None else os.fspath(path)
    loads: FloatArray | None
    if plan.cluster.nodes == 1:
        machine = build_machine(plan.cluster, seed=seed)
        assert isinstance(machine, ClusterGraph), "checked above"
        network, failed = machine.node.network, machine.node.failed
        loads, label = _device_ring_loads(machine), _DEVICE_RING_LABEL
    else:
        routed_network = build_routed_network(plan.cluster, seed=seed)
        network, failed = routed_network.network, routed_network.failed
        loads, label = _node_ring_loads(plan, routed_network), _NODE_RING_LABEL
    if utilization is not None:
        loads = np.asarray(utilization, np.float64)[: network.num_links]
        label = _UTILIZATION_LABEL.format(
            span="collective" if isinstance(plan, CollectivePlan) else "step"
        )
    return draw_network(network, loads, file, label=label, failed=failed)


def check_network(plan: Plan | CollectivePlan) -> None:
    """Check that a plan has a topology graph that can be plotted.

    Raises:
        NoNetwork: the plan has no topology graph.
        TooExpensive: the graph has too many links to draw.
    """
    network = plan.cluster.network
    if plan.cluster.nodes == 1:
        if plan.cluster.node is None:
            raise NoNetwork(
                "a plan with one node has no inter-node network to plot; "
                "try --set cluster.node.topology=switch"
            )
        return
    if network is None or network.topology == "switch":
        raise NoNetwork(
            'topology = "switch" models no individual links to plot; '
            "try --set cluster.network.topology=star"
        )
    num_links = build_routed_network(plan.cluster, seed=0).network.num_links
    cause = f"the plot would draw {num_links:,} links"
    time, memory = (num_links * cost for cost in _COST_PER_LINK)
    check_limits([SimulationCost(time, "cluster.nodes", cause, "plot fewer nodes", memory)])


def _get_ring_order(plan: Plan | CollectivePlan) -> str | tuple[int, ...]:
    if isinstance(plan, CollectivePlan):
        return plan.collective.ring_order
    return plan.synchronization.ring_order


def _device_ring_loads(machine: ClusterGraph) -> FloatArray:
    """Return the load on each link from a ring over the devices of a node."""
    devices = np.arange(machine.num_endpoints)
    endpoint_pairs = np.stack([devices, np.roll(devices, -1)], 1)
    return machine.routes(endpoint_pairs[: len(devices) * (len(devices) > 1)]).link_loads(
        1.0, len(machine.bandwidth)
    )


def _node_ring_loads(
    plan: Plan | CollectivePlan, routed_network: RoutedNetwork
) -> FloatArray | None:
    """Return the link loads of a ring over the nodes; None if they are disconnected."""
    order, nodes = _get_ring_order(plan), plan.cluster.nodes
    hosts = np.arange(nodes) if isinstance(order, str) else np.array(order)
    if plan.cluster.network and plan.cluster.network.topology == "rail-optimized":
        hosts *= plan.cluster.devices_per_node
    endpoint_pairs = np.stack([hosts, np.roll(hosts, -1)], 1)
    try:
        return routed_network.routes(endpoint_pairs).link_loads(
            1.0, routed_network.network.num_links
        )
    except PartitionError:
        return None
