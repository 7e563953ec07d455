"""What an all-to-all has of the links: some of it stays in the node, the rest leaves.

A ring leaves a node once, an all-to-all from every rank. Of what a rank sends,
(g - 1) / (n - 1) goes to the g ranks of its group in its node; the rest shares the
node's adapters with what all other devices of the node send, as all groups exchange at
once.

Limits: libraries send the parts as messages of their own, under one protocol; sends
inside a node and between nodes go on beside each other.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.simulator.pricing.link_fits import link_fit, link_fits, long_rate, node_rate
from rehearsal.simulator.pricing.placement import Group, group, ranks_per_node
from rehearsal.simulator.primitives.mesh import Degrees, Span
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Count


def exchange_group(axis: Axis, degrees: Degrees, cluster: Cluster, profile: Profile) -> Group:
    """Worst-placed group of an axis, all exchanging everything at once.

    1 / bandwidth = max(1 / rate of the fabric, leaves / rate of the adapters)

    What a GPU sends to a NIC also passes through its port of the fabric.

    Args:
        axis: of the mesh.
        degrees: ranks of each axis.
        cluster: nodes and links.
        profile: fits of the links.
    """
    ring = group(axis, degrees, cluster, profile)
    span, per_node = degrees.placed(axis), cluster.devices_per_node
    count = span.ranks
    if count <= 1:
        return ring
    inside = _inside(span, degrees, per_node)
    leaves = (count - inside) / (count - 1)
    network = cluster.network
    own = node_rate(cluster, profile, is_collective=True) / per_node
    own = own / profile.all_to_all_slowdown
    fits = link_fits(cluster.fabric, profile)
    fit = next((each for each in fits if "all-to-all" in each.algorithms), fits[0])
    if fit is not fits[0]:
        start = ring.start if leaves > 0 else fit.start
        ring = replace(ring, start=start, hop=fit.hop)
    fabric = minimum(long_rate(fit, cluster.fabric), cluster.fabric.copy_rate)
    sending = 1 + fit.own_part / (count - 1)
    slowest = maximum(sending / fabric, leaves / own)
    hop = link_fit(network, profile).hop if leaves > 0 else ring.hop
    return replace(ring, bandwidth=1 / slowest, hop=hop, lanes=(), nics=None)


def _inside(span: Span, degrees: Degrees, per_node: int) -> Count:
    """Number of a group's ranks that share a node, in the group with fewest."""
    count, stride = span
    if degrees.plane * degrees.pipeline <= per_node or per_node % (count * stride) == 0:
        return count
    inside = ranks_per_node(span, per_node)
    return inside if inside < count else 1
