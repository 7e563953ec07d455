"""The network of a plan, or the inside of its only node; loads of links as colour."""

from __future__ import annotations

import os

import numpy as np
from matplotlib.figure import Figure
from numpy.typing import ArrayLike

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.output.plot.network import draw
from rehearsal.simulator.planning.machine_graph import build_machine, build_wiring
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.process.limits import Effort, check_limits
from rehearsal.topologies.graphs.arrays import Floats
from rehearsal.topologies.graphs.network import CutError
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.machine import Machine

_UTILIZATION = "link utilization over the {span}"
_RING = "link load of a ring over all nodes (1 = one flow)"
_DEVICE_RING = "link load of a ring over all devices (1 = one flow)"
_LINK = 60e-6, 1e3  # least CPU time [s] and memory [B] to draw one


class NoNetwork(RehearsalError):  # noqa: N818 - says what holds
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

    Links are coloured by `utilization`. Without it, the colour is the load of a ring
    over all nodes in the plan's ring order. For a single node, the plot shows the
    intra-node topology and a ring over its devices.

    Args:
        plan: a training or collective plan with a topology graph.
        path: an SVG or PNG file.
        utilization: per link, inter-node links first, then intra-node links [1].
        seed: seed of the ECMP hash.

    Raises:
        NoNetwork: the plan has no topology graph.
    """
    check_network(plan)
    file = None if path is None else os.fspath(path)
    loads: Floats | None
    if plan.cluster.nodes == 1:
        machine = build_machine(plan.cluster, seed=seed)
        assert isinstance(machine, Machine), "checked above"
        network, failed = machine.node.network, machine.node.failed
        loads, label = _device_loads(machine), _DEVICE_RING
    else:
        wiring = build_wiring(plan.cluster, seed=seed)
        network, failed = wiring.network, wiring.failed
        loads, label = _ring_loads(plan, wiring), _RING
    if utilization is not None:
        loads = np.asarray(utilization, np.float64)[: network.num_links]
        label = _UTILIZATION.format(span="step" if _is_step(plan) else "collective")
    return draw(network, loads, file, label=label, failed=failed)


def check_network(plan: Plan | CollectivePlan) -> None:
    """Refuse a plan that names no graph between its nodes, or inside its only one.

    Raises:
        NoNetwork: with what to write instead.
        TooExpensive: it has too many links to draw.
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
    count = build_wiring(plan.cluster, seed=0).network.num_links
    cause = f"the plot would draw {count:,} links"
    time, memory = (count * each for each in _LINK)
    check_limits([Effort(time, "cluster.nodes", cause, "plot fewer nodes", memory)])


def _is_step(plan: Plan | CollectivePlan) -> bool:
    return not isinstance(plan, CollectivePlan)


def _order(plan: Plan | CollectivePlan) -> str | tuple[int, ...]:
    if isinstance(plan, CollectivePlan):
        return plan.collective.ring_order
    return plan.synchronization.ring_order


def _device_loads(machine: Machine) -> Floats:
    """Load of each link from a ring over the devices of a node."""
    devices = np.arange(machine.num_endpoints)
    ends = np.stack([devices, np.roll(devices, -1)], 1)
    return machine.routes(ends[: len(devices) * (len(devices) > 1)]).loads(
        1.0, len(machine.bandwidth)
    )


def _ring_loads(plan: Plan | CollectivePlan, wiring: Wiring) -> Floats | None:
    """Load of each link from a ring over the nodes; None if it is cut."""
    order, nodes = _order(plan), plan.cluster.nodes
    hosts = np.arange(nodes) if isinstance(order, str) else np.array(order)
    if plan.cluster.network and plan.cluster.network.topology == "rail-optimized":
        hosts *= plan.cluster.devices_per_node
    ends = np.stack([hosts, np.roll(hosts, -1)], 1)
    try:
        return wiring.routes(ends).loads(1.0, wiring.network.num_links)
    except CutError:
        return None
