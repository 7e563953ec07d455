"""Which algorithm and protocol does a collective run, and how long does it take?

A library predicts the time of each algorithm under each protocol and takes the least.
Under `auto` NVIDIA's GPUs run what NCCL's own model takes, and AMD's what RCCL's. What
that takes is priced by the fits of our links; what these were not fitted for, by NCCL's
estimate. MPI looks its algorithm up (`mpi.py`). Other devices run what is fastest by
our fits. Their times may be NumPy arrays, one entry per profile of a fit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, reduce

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.cost_models.formulas.elementwise import is_number, maximum, minimum
from rehearsal.simulator.pricing.mpi import mpi_algorithm
from rehearsal.simulator.pricing.nccl.constants import PROTOCOLS
from rehearsal.simulator.pricing.nccl.model import (
    PASSES,
    Communicator,
    Estimate,
    estimates,
    known_size,
)
from rehearsal.simulator.pricing.nccl.rccl import expected_time
from rehearsal.simulator.pricing.nccl.search import Place, communicator, lasting
from rehearsal.simulator.pricing.placement import Group
from rehearsal.simulator.pricing.textbook import ANYTHING, AUTO, NEVER, Allowed, Way, ways
from rehearsal.topologies.units import Bytes, Seconds

_BY_SWITCHES = frozenset({"in-network", "nvls-tree"})
_DOUBLE_TREES = frozenset({"double-binary-tree", "nvls-tree"})
_RELAYED = ("ring", "tree")


def choose(pattern: Pattern, size: Bytes, group: Group, allowed: Allowed = ANYTHING) -> Way:
    """The way in which a collective is run.

    Args:
        pattern: what it does.
        size: in NCCL's convention for the pattern [B].
        group: the ranks and their links.
        allowed: algorithms and protocols.

    Raises:
        ValueError: nothing that is allowed can be done.
    """
    found = _taken(pattern, size, group, allowed)
    best = min(found, key=lambda way: way.time, default=None)
    if best is None or best.time == NEVER:
        ranks = f"{int(group.num_ranks)} ranks"
        under = f" with protocol {allowed.protocol}" if allowed.protocol else ""
        raise ValueError(f"{allowed.algorithm} {pattern} does not support {ranks}{under}")
    if allowed.algorithm == AUTO and not allowed.protocol:
        return _with_protocol(best, size, _expected(pattern, size, group))
    return best


def _with_protocol(way: Way, size: Bytes, expected: Mapping[str, Sequence[Estimate]]) -> Way:
    """The same under the protocol that NCCL takes, where several were fitted as one."""
    if way.protocol not in PROTOCOLS or way.algorithm not in expected:
        return way
    least = min(expected[way.algorithm], key=lambda each: each.time(size))
    return way._replace(protocol=least.protocol)


def algorithm_on_graph(
    pattern: Pattern, size: Bytes, group: Group, allowed: Allowed, *, has_switches: bool
) -> str:
    """Algorithm that a collective runs on a graph.

    A library knows nodes and their adapters, and no cables: behind switches it takes
    what it would on an ideal one. None was made for hosts that pass on what others
    send; there `auto` is a ring, which sends to neighbours only, or a binomial tree
    where that is sooner done.

    Args:
        pattern: what it does.
        size: in NCCL's convention for the pattern [B].
        group: the ranks, and their links as on a switch.
        allowed: algorithms and protocols.
        has_switches: whether hosts are joined by switches.

    Raises:
        ValueError: nothing that is allowed can be done.
    """
    if allowed.algorithm == AUTO and not has_switches:
        offered = tuple(name for name in _RELAYED if (pattern, name) in TABLE)
        group = replace(group, place=None, lanes=())
        allowed = allowed._replace(offered=offered)
    return choose(pattern, size, group, allowed).algorithm


def chosen_time(
    pattern: Pattern, size: Bytes, group: Group, allowed: Allowed = ANYTHING
) -> Seconds:
    """Time of `choose` under one profile, or under each of a fit.

    Args:
        pattern: what it does.
        size: in NCCL's convention for the pattern [B].
        group: the ranks and their links.
        allowed: algorithms and protocols.
    """
    found = _taken(pattern, size, group, allowed)
    return reduce(minimum, (way.time for way in found), NEVER)


def _taken(pattern: Pattern, size: Bytes, group: Group, allowed: Allowed) -> list[Way]:
    """Ways that are allowed; under `auto` those of the algorithm that NCCL takes.

    A platform that offers nothing of NCCL's has another library.
    """
    if allowed.algorithm == AUTO and group.backend:
        ranks, nodes = group.num_ranks, group.num_nodes
        name = mpi_algorithm(group.backend, pattern, size, ranks, nodes) or AUTO
        return list(ways(pattern, size, group, allowed._replace(algorithm=name)))
    expected = _expected(pattern, size, group)
    if allowed.algorithm != AUTO:
        own = expected.get(allowed.algorithm, ())
        return _priced(pattern, size, group, allowed, own)
    offered = allowed.offered or tuple(expected)
    least_times = {
        name: _least(pattern, name, size, group)
        for name in expected
        if (pattern, name) in TABLE and name in offered
    }
    found: list[Way] = []
    for least in sorted(set(least_times.values())):
        for name, time in least_times.items():
            if time == least:
                named = allowed._replace(algorithm=name)
                found += _priced(pattern, size, group, named, expected[name])
        if any(not is_number(way.time) or way.time < NEVER for way in found):
            break  # what would take longer is not run
    return found or list(ways(pattern, size, group, allowed))


def _least(pattern: Pattern, name: str, size: Bytes, group: Group) -> Seconds:
    """What the devices' library expects of an algorithm, by which it chooses."""
    place = group.place
    if place is None or (name in _BY_SWITCHES and not place.has_sums):
        return NEVER
    if place.rccl is not None:
        return expected_time(pattern, name, size, _communicator(place), place.rccl)
    return _known_least(pattern, size, _communicator(place))[name]


@lru_cache(maxsize=1024)
def _known_least(pattern: Pattern, size: Bytes, group: Communicator) -> dict[str, Seconds]:
    """Least time that NCCL expects of each algorithm under any protocol."""
    known = _estimates(pattern, known_size(size, group), group)
    return {name: min(each.time(size) for each in own) for name, own in known.items()}


def _communicator(place: Place) -> Communicator:
    """What NCCL knows of a group: nothing of what its links carry in truth."""
    return _known_communicator(place._replace(slower=1.0, moved=0.0))


_known_communicator = lru_cache(maxsize=1024)(communicator)


def _expected(pattern: Pattern, size: Bytes, group: Group) -> dict[str, tuple[Estimate, ...]]:
    """What NCCL expects of each algorithm; nothing where it does not choose."""
    if pattern not in PASSES or group.place is None:
        return {}
    known = _communicator(group.place)
    return _estimates(pattern, known_size(size, known), known)


@lru_cache(maxsize=1024)
def _estimates(
    pattern: Pattern, size: Bytes, group: Communicator
) -> dict[str, tuple[Estimate, ...]]:
    """Estimates of a group by algorithm, which other links of the same kind share."""
    found: dict[str, tuple[Estimate, ...]] = {}
    for each in estimates(pattern, size, group):
        found[each.algorithm] = (*found.get(each.algorithm, ()), each)
    return found


def _priced(
    pattern: Pattern, size: Bytes, group: Group, allowed: Allowed, expected: Sequence[Estimate]
) -> list[Way]:
    """Ways of one algorithm: by the fits that were made for it, else as expected.

    Estimates were held against measured all-reduces. Gathers and reduce-scatters are
    half of one, and take the same protocols.
    """
    found = list(ways(pattern, size, group, allowed))
    if not found or not expected or group.place is None:
        return found
    is_known = any(each.is_open for each in expected)
    known = [
        way
        if not is_known or _is_fitted(allowed.algorithm, way.protocol, group)
        else way._replace(time=NEVER)
        for way in found
    ]
    for each in expected:
        if each.protocol in (allowed.protocol or each.protocol):
            if _is_fitted(each.algorithm, each.protocol, group):
                continue
            time = lasting(each, size, group.place)
            latency = lasting(each, 0.0, group.place)
            if each.algorithm in _DOUBLE_TREES:
                time = maximum(time, latency + _tree_nic_time(size, group))
            name, steps = found[0].algorithm, found[0].steps
            known.append(Way(name, each.protocol, time, steps, is_expected=True, latency=latency))
    return known


def _tree_nic_time(size: Bytes, group: Group) -> Seconds:
    """Time that the busiest node of a double binary tree needs to send its bytes.

    Each edge carries half of the buffer each way. A node has at most three edges in one
    tree and is a leaf of the other; of two or three nodes, one has that many edges.
    NCCL's estimate counts the 2 (n - 1) / n buffers of a ring, which can be less.
    """
    if group.nics is None or group.num_nodes <= 1:
        return 0.0
    return min(group.num_nodes, 4) * size / 2 / group.nics.node


def _is_fitted(algorithm: str, protocol: str, group: Group) -> bool:
    """Whether a link's times were fitted for an algorithm under a protocol.

    Protocols that name algorithms were fitted on those, all others on rings. A link
    with one protocol was measured with long messages, one with several with all.
    """
    if not group.lanes:
        return algorithm == "ring" and protocol == "simple"
    if any(algorithm in lane.algorithms for lane in group.lanes):
        return True
    rings = [lane.protocol for lane in group.lanes if not lane.algorithms]
    return algorithm == "ring" and (len(rings) > 1 or protocol in rings)
