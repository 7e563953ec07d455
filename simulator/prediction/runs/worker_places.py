"""Placement of multi-node workers on the plan's network graph."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from rehearsal.simulator.engines.mapping.rings import Places
from rehearsal.simulator.engines.mapping.routing import Place, plan_place
from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.graphs.loads import link_loads
from rehearsal.topologies.graphs.network import CutError
from rehearsal.topologies.graphs.wiring import Wiring
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.machine import Machine
from rehearsal.topologies.profile import Profile

_DIGITS = 9  # in which equal loads agree, in whatever order they were added


@dataclass(frozen=True, slots=True, eq=False)
class OwnStep:
    """What a worker does in a step.

    Fields:
        plan: of the worker alone.
        place: of its devices on the network of all; None for a network of its own.
    """

    plan: Plan
    place: Place | None = None


def placed_steps(
    plan: Plan, alone: Plan, cluster: Cluster, profile: Profile, seed: int
) -> list[OwnStep]:
    """Step of every worker on its hosts; those with the same links share one.

    Args:
        plan: of all, with a graph between its nodes.
        alone: plan of one worker, of several nodes.
        cluster: hardware of all.
        profile: constants to price with.
        seed: of hashed routes.

    Raises:
        Infeasible: failed links cut a worker's hosts apart.
    """
    # A worker's own messages do not use the parameter servers' transport (gRPC).
    cluster = replace(cluster, network=alone.build_cluster().network)
    whole = plan_place(plan.cluster, cluster, profile, seed)
    found: dict[tuple[Places, bytes], OwnStep] = {}
    steps = []
    for first in range(0, cluster.num_nodes, alone.cluster.nodes):
        nodes = range(first, first + alone.cluster.nodes)
        order = plan.synchronization.ring_order
        if not isinstance(order, str):
            order = tuple(node - first for node in order if node in nodes)
        key = order, _pattern(whole.router, nodes, cluster.devices_per_node)
        if key not in found:
            own = alone.replace({"synchronization.ring_order": order})
            place = whole._replace(first=first * cluster.devices_per_node)
            found[key] = OwnStep(own, place)
        steps.append(found[key])
    return steps


def _pattern(router: Router, nodes: range, per_node: int) -> bytes:
    """Links between some nodes, whatever their numbers.

    Every pair of their hosts sends an amount of its own, so that a link's load tells
    which of them share it.
    """
    hosts = np.arange(nodes.start, nodes.stop)
    if isinstance(router, Machine):
        router = router.wiring
    else:  # its hosts are devices
        hosts = np.arange(nodes.start * per_node, nodes.stop * per_node)
    assert isinstance(router, Wiring)
    ends = np.stack(np.meshgrid(hosts, hosts), -1).reshape(-1, 2)
    amounts = np.random.default_rng(0).random(len(ends))
    try:
        load = link_loads(router, ends, amounts)
    except CutError as error:
        raise Infeasible(str(error)) from None
    network = router.network
    links = np.stack([load.round(_DIGITS), network.bandwidth, network.latency])
    used = links[:, load > 0]
    return used[:, np.lexsort(used)].tobytes()
