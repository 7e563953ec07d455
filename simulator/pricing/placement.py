"""Where the ranks sit, and what each group's links are worth there.

Ranks fill the nodes in the order that `primitives.mesh` says. A group is then
described by its size, by how many of its ranks share a node, and by what the narrowest
hop of its ring gives.

A library has several protocols on a link; what each gives a group is a `Lane`.

Constants of the profile may be NumPy arrays, one entry per profile of a fit.

Limits: equal nodes on a non-blocking switch. All groups of one axis communicate at
the same time, and those that leave a node share its adapters evenly; different axes
do not contend with each other. A piece of a collective goes around its ring, so that a
step costs the mean latency of the ring's hops, in a node and between nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce
from math import ceil, floor
from typing import NamedTuple

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.simulator.pricing.link_fits import (
    as_measured,
    cable_share,
    host_rate,
    link_fits,
    long_rate,
)
from rehearsal.simulator.pricing.nccl.places import place_of, posting_time
from rehearsal.simulator.pricing.nccl.search import Place
from rehearsal.simulator.primitives.mesh import Degrees, Span
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_TRANSFERS: frozenset[Axis] = frozenset({"pipeline", "embedding"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Lane:
    """What one protocol gives a group.

    Fields:
        link: that it runs on.
        protocol: what a report calls it.
        algorithms: that it serves; empty for all that need no help from the switch.
        start: time of a collective beside its steps [s].
        hop: latency of one step [s].
        outer_hop: latency of a step between nodes [s].
        bandwidth: what the narrowest hop of the ring gives this group [B/s].
        largest: message for which it is used at most [B].
        reach: how many ends of its links share a switch [1].
        across: share of the bandwidth that is left between those switches [1].
        num_ends: ends of its links in the group [1].
        own_part: time for a rank's own part of the buffer, over that to send it [1].
    """

    link: str
    protocol: str
    algorithms: tuple[str, ...]
    start: Seconds
    hop: Seconds
    outer_hop: Seconds
    bandwidth: BytesPerSecond
    largest: Bytes
    reach: Count
    across: Ratio
    num_ends: Count
    own_part: Ratio = 0.0


class Spread(NamedTuple):
    """How a group lies on nodes.

    Fields:
        size: ranks [1].
        crosses: whether any such group leaves a node.
        flows: groups, itself included, that leave or enter a node at once and so
            share its adapters [1].
    """

    size: Count
    crosses: bool
    flows: Count


class Placement(NamedTuple):
    """All that a group's links depend on besides the cluster; meshes share these.

    Fields:
        axis: of the mesh.
        size: ranks [1].
        num_nodes: that have them [1].
        crosses: whether any such group leaves a node.
        sharing: groups that share a node's NICs [1].
        leaving: share of the ring's hops that leave a node, if any does [1].
        senders: adjacent GPUs that hold the same rank of their groups; 0 for groups
            that join pipeline stages [1].
    """

    axis: Axis
    size: Count
    num_nodes: Count
    crosses: bool
    sharing: Count
    leaving: Ratio
    senders: Count


class Inside(NamedTuple):
    """What ranks of a node have of each other.

    Fields:
        hop: latency of one step [s].
        bandwidth: of a rank [B/s].
        adding: rate at which all get the sum of what each has [B/s].
    """

    hop: Seconds
    bandwidth: BytesPerSecond
    adding: BytesPerSecond


class Nics(NamedTuple):
    """What the NICs of a node carry for one group, per direction.

    Fields:
        node: for all of the group's ranks on the node [B/s].
        rank: for one of them, through its own NICs [B/s].
        adapters: NICs that are the group's [1].
        fabric: what a rank sends inside the node, to those NICs as well [B/s].
        transfer: for one point-to-point message, while all groups send theirs [B/s].
        lockstep: for one rank, while the same rank of every group sends [B/s].
    """

    node: BytesPerSecond
    rank: BytesPerSecond
    adapters: Count
    fabric: BytesPerSecond
    transfer: BytesPerSecond
    lockstep: BytesPerSecond


@dataclass(frozen=True, slots=True)
class Group:
    """The ring of one axis's ranks, under the first protocol of its links.

    Fields:
        num_ranks: n [1].
        start: time of a collective beside its steps [s].
        hop: latency of one step, the mean over the ring's hops [s].
        bandwidth: what the narrowest hop of the ring gives this group [B/s].
        transfer: latency of one point-to-point message [s].
        num_nodes: that have its ranks [1].
        inside: what its ranks in a node have of each other.
        outer_hop: latency of a step between nodes [s].
        place: what NCCL knows of it; None where another library runs.
        lanes: what each protocol gives it; empty where there is only that one, and
            nothing to say of it beside the above.
        backend: MPI library that runs its collectives; empty for that of the devices.
        nics: its share of a node's NICs; None if it stays in a node, or if `bandwidth`
            already allows for all ranks sending at once.
    """

    num_ranks: Count
    start: Seconds
    hop: Seconds
    bandwidth: BytesPerSecond
    transfer: Seconds
    num_nodes: Count
    inside: Inside
    outer_hop: Seconds
    place: Place | None
    lanes: tuple[Lane, ...] = ()
    backend: str = ""
    nics: Nics | None = None


def group(
    axis: Axis, degrees: Degrees, cluster: Cluster, profile: Profile, pair: tuple[int, int] = (0, 1)
) -> Group:
    """Ring of the worst-placed group of `axis`, all communicating at once.

    Args:
        axis: of the mesh.
        degrees: ranks of each axis.
        cluster: nodes and links.
        profile: fits of the links.
        pair: pipeline ranks of sender and receiver, for `pipeline`.
    """
    per_node = cluster.devices_per_node
    over = spread(axis, degrees, per_node, pair)
    return placed_group(placement(axis, degrees, per_node, over), cluster, profile)


def placement(axis: Axis, degrees: Degrees, per_node: int, over: Spread) -> Placement:
    """Placement of the worst-placed group of an axis, given its spread."""
    size, crosses, flows = over
    joins_stages = axis in _TRANSFERS or axis == "model"
    return Placement(
        axis,
        size,
        _num_nodes(axis, degrees, per_node, size) if crosses else 1,
        crosses,
        min(flows, per_node),
        _leaving(axis, degrees, per_node),
        0 if joins_stages else min(degrees.placed(axis).stride, per_node),
    )


def placed_group(placed: Placement, cluster: Cluster, profile: Profile) -> Group:
    """Ring of a group whose placement is known.

    If the group stays in a node, nothing of the network is in the answer, so that it is
    the same whatever joins the nodes.
    """
    cluster = as_measured(cluster, profile)
    axis, size, num_nodes, crosses, sharing, leaving, senders = placed
    adapters = _adapters(cluster, axis, sharing)
    fabrics = [_along_axes(fit, cluster.fabric, size) for fit in link_fits(cluster.fabric, profile)]
    networks = link_fits(cluster.network, profile)
    reached = cable_share(cluster.fabric, size)
    inside = long_rate(fabrics[0], cluster.fabric)
    copied = host_rate(cluster, profile, is_collective=axis != "pipeline") / sharing
    carried = [minimum(long_rate(fit, cluster.network) * adapters, copied) for fit in networks]
    outside = [minimum(inside, rate) for rate in carried]
    fabric, network = fabrics[0], networks[0]
    near = maximum(fabric.hop, posting_time(cluster))
    if network.nics < float("inf"):  # a benchmark's hop is the mean over its whole ring
        leaving = 1.0
    lanes: list[Lane] = []
    if not _are_plain(fabrics) or (crosses and not _are_plain(networks)):
        if cluster.fabric.bandwidth < float("inf") and not crosses:
            for fit in fabrics:
                rate = reached * long_rate(fit, cluster.fabric)
                lanes.append(_lane(fit, fit.hop, rate, cluster.fabric.name, size))
        if cluster.network.bandwidth < float("inf") and crosses:
            name, hosts = cluster.network.name, min(size, cluster.num_nodes)
            for fit, rate in zip(networks, outside, strict=True):
                hop = _mean_hop(fit, leaving, near)
                lanes.append(_lane(fit, hop, rate, name, hosts))
    nic = long_rate(network, cluster.network)
    lockstep = own = minimum(carried[0], _own_nics(cluster) * nic)
    if senders:
        lockstep = minimum(own, _nearest_nics(cluster, senders) * nic)
    transfer = lockstep if axis == "context" else own
    nics = Nics(carried[0], own, adapters, inside, transfer, lockstep)
    first = network if crosses else fabric
    return Group(
        size,
        first.start,
        _mean_hop(network, leaving, near) if crosses else fabric.hop,
        outside[0] if crosses else reached * inside,
        first.transfer,
        num_nodes,
        _inside(cluster.fabric, fabrics),
        first.hop,
        place_of(cluster, size, num_nodes, adapters, carried[0]),
        tuple(lanes),
        cluster.backend,
        nics if crosses else None,
    )


def _own_nics(cluster: Cluster) -> Count:
    """NICs that one GPU sends through: one, unless it has several of its own [1]."""
    return max(cluster.adapters_per_node / cluster.devices_per_node, 1.0)


def _adapters(cluster: Cluster, axis: Axis, sharing: Count) -> Count:
    """Adapters of a node for each of the groups that share them [1].

    One transfer uses one adapter, unless each device has several of its own. The
    senders are neighbours, and share an adapter even while others of the node are idle.
    """
    adapters = cluster.adapters_per_node / sharing
    if axis not in _TRANSFERS:
        return adapters
    return min(adapters, _nearest_nics(cluster, sharing))


def _nearest_nics(cluster: Cluster, senders: Count) -> Count:
    """NICs for each of some adjacent GPUs, which all use their nearest [1]."""
    return max(cluster.adapters_per_node / cluster.devices_per_node, 1 / senders)


def _along_axes(fit: LinkFit, fabric: Link, num_ranks: Count) -> LinkFit:
    """Fit of a fabric, with steps that rings along all axes of a torus take at once.

    Both ways around each of a axes that is Σ|Xᵢ| / 2 hops, a n^(1/a) / 2 where they are
    alike, and not the n - 1 of one ring. They are spread over those here.

    Source: jax-ml/scaling-book, sharding.md @0819a7d.
    """
    if fabric.kind != "ici":
        return fit
    axes = fabric.cables / 2
    hops = axes * num_ranks ** (1 / axes) / 2
    share = min(hops / max(num_ranks - 1, 1), 1)
    return replace(fit, hop=share * fit.hop)


def _inside(fabric: Link, fits: Sequence[LinkFit]) -> Inside:
    """Links inside a node; ranks send all twice where no switch adds."""
    adds = [long_rate(fit, fabric) for fit in fits if "in-network" in fit.algorithms]
    sends = [long_rate(fit, fabric) for fit in fits if "in-network" not in fit.algorithms]
    rate = reduce(maximum, sends or adds)
    return Inside(fits[0].hop, rate, reduce(maximum, adds) if adds else rate / 2)


def _num_nodes(axis: Axis, degrees: Degrees, per_node: int, size: Count) -> Count:
    """Number of nodes that have the ranks of a group which leaves a node."""
    if axis == "model" and not degrees.has_near_stages:
        apart = degrees.pipeline * ceil(degrees.tensor / per_node)
        filled = ceil(degrees.plane * degrees.pipeline / per_node)
        return max(min(apart, filled), 2)
    if axis in _TRANSFERS:
        return min(size, 2)
    count, stride = degrees.placed(axis)
    return min(count, max(ceil(count * stride / per_node), 2))


def _leaving(axis: Axis, degrees: Degrees, per_node: int) -> Ratio:
    """Share of a ring's hops that leave a node, if any does."""
    if axis in _TRANSFERS or (axis == "model" and not degrees.has_near_stages):
        return 1.0
    return 1 / ranks_per_node(degrees.placed(axis), per_node)


def _mean_hop(network: LinkFit, leaving: Ratio, near: Seconds) -> Seconds:
    """Mean hop of rings that leave nodes, with that of their steps inside [s]."""
    return leaving * network.hop + (1 - leaving) * near


def _are_plain(fits: Sequence[LinkFit]) -> bool:
    """Whether there is one protocol, for all messages and at all distances."""
    first, *others = fits
    return not others and first.across == 1 and first.largest == float("inf")


def _lane(
    fit: LinkFit, hop: Seconds, bandwidth: BytesPerSecond, link: str, num_ends: Count
) -> Lane:
    return Lane(
        link=link,
        protocol=fit.protocol,
        algorithms=fit.algorithms,
        start=fit.start,
        hop=hop,
        outer_hop=fit.hop,
        bandwidth=bandwidth,
        largest=fit.largest,
        reach=fit.reach,
        across=fit.across,
        num_ends=num_ends,
        own_part=fit.own_part,
    )


def ranks_per_node(span: Span, per_node: Count) -> Count:
    """Number of a group's ranks that share a node; 1 if nodes are not whole.

    Args:
        span: of the group.
        per_node: devices in a node [1].
    """
    count, stride = span
    inside = min(max(floor(per_node / stride), 1), count)
    is_whole = count % inside == 0 and stride <= per_node
    return inside if is_whole else 1


def spread(axis: Axis, degrees: Degrees, per_node: int, pair: tuple[int, int]) -> Spread:
    """How the worst-placed group of an axis lies on nodes.

    A block of ranks that neither fills nodes nor divides one
    straddles a boundary somewhere; a node may then have such a block at either end.
    """
    tensor, pipeline, plane = degrees.tensor, degrees.pipeline, degrees.plane
    if axis == "model" and not degrees.has_near_stages:
        furthest = plane * (pipeline - 1) + tensor - 1
        return Spread(tensor * pipeline, furthest >= per_node, per_node)
    if axis in _TRANSFERS:
        first, last = (0, pipeline - 1) if axis == "embedding" else pair
        size = min(pipeline, 2)
        if degrees.has_near_stages:
            ends, is_duplex = (int(first), int(last)), axis == "embedding"
            flows = _num_leaving(ends, degrees, per_node, is_duplex=is_duplex)
            return Spread(size, flows > 0, max(flows, 1))
        return Spread(size, _is_apart(first, last, plane, per_node), plane)
    count, stride = degrees.placed(axis)
    block = count * stride
    straddles = per_node % block != 0 and plane * pipeline > per_node
    is_aligned = block % per_node == 0 and per_node % stride == 0
    return Spread(count, straddles, (stride if is_aligned else 2 * stride))


def _is_apart(first: Count, last: Count, plane: Count, per_node: int) -> bool:
    """Whether any rank of one stage is on another node than its peer."""
    one, other = first * plane, last * plane
    return (
        one // per_node != other // per_node
        or (one + plane - 1) // per_node != (other + plane - 1) // per_node
    )


def _num_leaving(pair: tuple[int, int], degrees: Degrees, per_node: int, *, is_duplex: bool) -> int:
    """Most transfers between two stages that leave one node, or that enter one.

    The placement of replicas repeats after at most as many as a node has GPUs. Two
    periods also cover a node that holds the end of one and the start of the next.

    Args:
        pair: pipeline ranks of sender and receiver.
        degrees: ranks of each axis.
        per_node: GPUs in a node [1].
        is_duplex: whether both stages send, as in an all-reduce.
    """
    replicas = min(int(degrees.data), 2 * per_node)
    sent: Counter[int] = Counter()
    received = sent if is_duplex else Counter[int]()
    for place in range(replicas * int(degrees.tensor)):
        sender, receiver = (degrees.device(end, place) // per_node for end in pair)
        if sender != receiver:
            sent[sender] += 1
            received[receiver] += 1
    return max([*sent.values(), *received.values()], default=0)
