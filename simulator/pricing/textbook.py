"""What each algorithm of the table takes on the links of a group, protocol by protocol.

Latencies and bandwidths may be NumPy arrays, one entry per profile of a fit.

Limits: an algorithm's time is its closed form on an idle crossbar; that of trees over
several nodes has a level for each, and none is faster than a node's NICs allow. Sends
that leave a switch with fewer lines up than down are slowed as if all ends sent there
at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import Algorithm, Pattern
from rehearsal.simulator.cost_models.collectives.options import DEFAULTS, Options
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.cost_models.formulas.all_reduces import (
    LevelsCost,
    chain_and_trees,
    rings_over_rings,
    switches_and_trees,
)
from rehearsal.simulator.cost_models.formulas.collectives import collective_time, grain_of
from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.cost_models.formulas.gathers import chain_over_nodes
from rehearsal.simulator.pricing.nccl.constants import PIECE
from rehearsal.simulator.pricing.nccl.places import nccl_generation
from rehearsal.simulator.pricing.nccl.search import communicator
from rehearsal.simulator.pricing.node_bytes import nic_time
from rehearsal.simulator.pricing.placement import Group, Lane
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

AUTO = "auto"
NEVER = float("inf")
_FEW: Bytes = 64.0

# What each half of the ranks exchanges with the other half leaves a switch that has
# few of them; in all others the ring's order decides, and every round leaves it.
_BY_HALVES = frozenset({"halving-doubling", "recursive-halving", "recursive-doubling"})


class _Levels(NamedTuple):
    """An algorithm that sends otherwise between nodes than inside them.

    Fields:
        cost: of both levels.
        is_added: whether a switch adds inside nodes.
        is_piped: whether pieces follow each other through both, else one level waits
            for the other.
    """

    cost: Callable[..., LevelsCost]
    is_added: bool = False
    is_piped: bool = True


_OVER_NODES = {
    "double-binary-tree": _Levels(chain_and_trees),
    "nvls-tree": _Levels(switches_and_trees, is_added=True),
    "hierarchical": _Levels(rings_over_rings, is_piped=False),
}


class Allowed(NamedTuple):
    """What a collective may use.

    Fields:
        algorithm: name in the table, or `auto`.
        protocol: the only one; empty for all.
        offered: algorithms that `auto` may take; empty for all.
        options: choices within the algorithm.
    """

    algorithm: str = AUTO
    protocol: str = ""
    offered: tuple[str, ...] = ()
    options: Options = DEFAULTS


ANYTHING = Allowed()


def candidates(pattern: Pattern, algorithm: str, offered: Sequence[str] = ()) -> list[Algorithm]:
    """Rows of the table that are asked for.

    Raises:
        ValueError: there is no such algorithm.
    """
    if (pattern, algorithm) in TABLE:
        return [TABLE[pattern, algorithm]]
    rows = [row for (kind, _), row in TABLE.items() if kind == pattern]
    if algorithm == AUTO:
        return [row for row in rows if row.name in offered] or rows
    known = ", ".join(row.name for row in rows)
    raise ValueError(f"unknown {pattern} algorithm {algorithm!r}; allowed: {known}")


def formula(row: Algorithm, group: Group, options: Options) -> Callable[..., object]:
    """Formula that prices an algorithm for a group."""
    levels = _levels(row)
    if levels and _has_levels(row, group, options):
        return levels.cost
    return row.formula


def runs_gloo(cluster: Cluster) -> bool:
    """Whether devices are processors, between which torch runs gloo."""
    return cluster.device.is_processor and not cluster.backend


def usual_algorithm(pattern: Pattern, cluster: Cluster, profile: Profile) -> str:
    """What a collective runs by unless a plan says so: `auto`, or a ring.

    A library whose choice is not known goes around a ring, as NCCL did before Volta,
    as gloo does, and as TPUs do along each axis of their torus. Gloo broadcasts whole
    buffers down a binomial tree, and NCCL from rank to rank.

    Source: pytorch/gloo 3bc68391, gloo/broadcast.cc; NVIDIA/nccl v2.30.7 (73cf1122),
        src/device/broadcast.h.
    """
    if runs_gloo(cluster) and pattern == "broadcast":
        return "binomial"
    if nccl_generation(cluster) is not None and pattern in {"broadcast", "reduce"}:
        return "chain"
    is_known = bool(cluster.backend or profile.algorithms)
    is_known = is_known or nccl_generation(cluster) is not None
    return AUTO if is_known or (pattern, "ring") not in TABLE else "ring"


class Way(NamedTuple):
    """An algorithm under a protocol.

    Fields:
        algorithm: name in the table of collectives.
        protocol: of the links.
        time: on idle links; for ever where it cannot be done [s].
        steps: rounds of sends [1].
        is_expected: whether the time is what NCCL expects, and not a closed form.
        latency: the part of `time` that faster links would not shorten [s].
    """

    algorithm: str
    protocol: str
    time: Seconds
    steps: Count
    is_expected: bool = False
    latency: Seconds = 0.0


def ways(pattern: Pattern, size: Bytes, group: Group, allowed: Allowed = ANYTHING) -> Iterator[Way]:
    """All that is allowed.

    Args:
        pattern: what it does.
        size: in NCCL's convention for the pattern [B].
        group: the ranks and their links.
        allowed: algorithms and protocols.

    Raises:
        ValueError: there is no such algorithm.
    """
    is_asked, options = allowed.algorithm != AUTO, allowed.options
    for row in candidates(pattern, allowed.algorithm, allowed.offered):
        if row.allows(int(group.num_ranks), options):  # the reason why it does not
            continue
        for lane in _lanes(row, group, is_asked=is_asked):
            if lane.protocol == (allowed.protocol or lane.protocol):
                time, steps, latency = _time_and_steps(row, size, group, lane, options)
                yield Way(row.name, lane.protocol, time, steps, latency=latency)


def _lanes(row: Algorithm, group: Group, *, is_asked: bool) -> Sequence[Lane]:
    """Lanes that serve an algorithm.

    Only a protocol that says so gets help from the switch, and one that names what it
    serves serves nothing else. What is asked for and served by none has those that
    name nothing, or else all.
    """
    lanes = group.lanes or (_only_lane(group),)
    served = [lane for lane in lanes if serves(lane.algorithms, row)]
    if is_asked and not served:
        return [lane for lane in lanes if not lane.algorithms] or lanes
    return served


def serves(algorithms: Sequence[str], row: Algorithm) -> bool:
    """Whether a protocol serves an algorithm.

    Args:
        algorithms: that the protocol names; none for all without help of a switch
            that some library chooses.
        row: of the table.
    """
    if algorithms:
        return row.name in algorithms
    return not (row.is_in_switch or row.is_only_asked)


def _only_lane(group: Group) -> Lane:
    return Lane(
        link="",
        protocol="simple",
        algorithms=(),
        start=group.start,
        hop=group.hop,
        outer_hop=group.outer_hop,
        bandwidth=group.bandwidth,
        largest=NEVER,
        reach=NEVER,
        across=1.0,
        num_ends=group.num_ranks,
    )


def _time_and_steps(
    row: Algorithm, size: Bytes, group: Group, lane: Lane, options: Options
) -> tuple[Seconds, Count, Seconds]:
    """Time, rounds and latency of an algorithm; for ever if the protocol is closed."""
    if size > lane.largest:
        return NEVER, 0, 0.0
    bandwidth = lane.bandwidth
    if lane.across != 1:
        bandwidth = bandwidth / _slowdown(row, lane)
    levels = _levels(row)
    if levels and _has_levels(row, group, options):
        time, steps, waits = _over_nodes(levels, size, group, lane.outer_hop, bandwidth)
        return lane.start + time, steps, lane.start + waits
    if row.name == "chain" and group.place is not None:
        piece = PIECE * communicator(group.place).executed
        cost = chain_over_nodes(size, group.num_ranks, group.num_nodes, piece)
    else:
        grain = grain_of(lane.hop, bandwidth)
        cost = row.cost(size, group.num_ranks, replace(options, grain=grain))
    steps, waits = cost.steps, cost.steps * lane.hop
    time = collective_time(cost, lane.hop, bandwidth)
    time = time + lane.own_part * size / group.num_ranks / bandwidth
    if group.nics is not None:
        # A few bytes are all latency, and not worth counting message by message.
        sending = nic_time(row, size, group, options) if size > _FEW else 0.0
        time = maximum(time, waits + sending)
    return lane.start + time, steps, lane.start + waits


def _levels(row: Algorithm) -> _Levels | None:
    """What an algorithm does between nodes, where that differs from inside."""
    return _OVER_NODES.get(row.name) if row.pattern == "all-reduce" else None


def _has_levels(row: Algorithm, group: Group, options: Options) -> bool:
    """Whether a group has a level inside nodes and one between them.

    A hierarchical all-reduce pairs each rank with one on every other node, so it needs
    the same number of ranks on all of them. Otherwise it runs as a flat ring.
    """
    is_spread = group.num_nodes > 1
    if row.name != "hierarchical":
        return is_spread
    return is_spread and options.per_node * group.num_nodes == group.num_ranks


def _over_nodes(
    levels: _Levels, size: Bytes, group: Group, hop: Seconds, bandwidth: BytesPerSecond
) -> tuple[Seconds, Count, Seconds]:
    """Time, rounds and latency of trees over nodes and of the work inside each."""
    nodes, inside = group.num_nodes, group.inside
    cost = levels.cost(size, group.num_ranks / nodes, nodes, grain_of(hop, bandwidth))
    near = cost.inner_bytes / (inside.adding if levels.is_added else inside.bandwidth)
    far = cost.outer_bytes / bandwidth
    waits = cost.inner_steps * inside.hop + cost.outer_steps * hop
    time = waits + (maximum(near, far) if levels.is_piped else near + far)
    return time, cost.inner_steps + cost.outer_steps, waits


def _slowdown(row: Algorithm, lane: Lane) -> Ratio:
    """Factor by which the sends that leave a switch lengthen a collective.

    1 + f (1 / across - 1), with the share f of a rank's bytes that leave its switch:
    all of them on a ring over several; for halves that exchange halves, and so on,
    (1 - r / n) n / (n - 1) if r of n ends share a switch.
    """
    ends, reach = lane.num_ends, min(lane.reach, lane.num_ends)
    leaves = float(ends > reach)
    if row.name in _BY_HALVES:
        leaves = (1 - reach / ends) * ends / max(ends - 1, 1)
    return 1 + leaves * (1 / lane.across - 1)
