"""Closed-form time of each collective algorithm and protocol for a process group.

Sizes are in bytes, in NCCL's convention for the pattern.

Limits: an algorithm's time is its closed form on an idle crossbar, bounded by the NICs of a node.
Multi-node trees have an intra-node and an inter-node level. Sends that leave an oversubscribed
switch are slowed as if all its endpoints sent at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from math import ceil
from operator import add
from typing import NamedTuple

from rehearsal.simulator.algorithms.collectives.algorithm import (
    CollectiveAlgorithm,
    CollectivePattern,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.formulas.all_reduces import (
    TwoLevelCost,
    hierarchical_ring_cost,
    nccl_tree_cost,
    nvls_tree_cost,
)
from rehearsal.simulator.formulas.collectives import (
    bandwidth_delay_product,
    collective_time,
)
from rehearsal.simulator.formulas.gather_scatter_broadcast import chain_over_nodes
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.planning.network.nccl_channels import CHANNELS_PER_NIC
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.simulator.timing.group_placement import CommGroup, ProtocolParams
from rehearsal.simulator.timing.nccl.topology import nccl_generation
from rehearsal.simulator.timing.nccl.tuning_constants import CHUNK_BYTES
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

INFINITY = float("inf")
_LATENCY_BOUND_BYTES: Bytes = 64.0

# In these algorithms only the long-distance rounds leave a switch. In all others, the ring order
# makes every round leave it.
_RECURSIVE_ALGORITHMS = frozenset({"halving-doubling", "recursive-halving", "recursive-doubling"})

_CHUNKED_ALGORITHMS = frozenset({"chain", "double-binary-tree", "nvls-tree", "in-network"})
# Algorithms whose closed forms already count the bytes that leave a node.
_NODE_AWARE_ALGORITHMS = _CHUNKED_ALGORITHMS | {"ring", "bidirectional-ring", "dissemination"}

# Passes in which every rank sends 1/n of the buffer to every other. Their n² messages
# are counted in closed form.
ALL_PAIRS_PASSES = {
    ("all-to-all", "direct"): 1,
    ("all-to-all", "pairwise"): 1,
    ("all-gather", "direct"): 1,
    ("reduce-scatter", "direct"): 1,
    ("all-reduce", "sharded-servers"): 2,
}
_MAX_PAIRWISE_RANKS = 256  # larger groups use the closed form


class _RoundLoad(NamedTuple):
    """The heaviest traffic in one round of a collective, as fractions of the buffer.

    Fields:
        port: Intra-node and inter-node traffic of the busiest rank.
        nic, node: Inter-node traffic of the busiest NIC and the busiest node.
        root: Inter-node traffic of the busiest rank; 0 if all ranks send equally.
    """

    port: Ratio
    nic: Ratio
    node: Ratio
    root: Ratio = 0.0


def nic_bound_time(
    algorithm: CollectiveAlgorithm, size: Bytes, group: CommGroup, options: CollectiveOptions
) -> Seconds:
    """Return a collective's transfer time, without latency, when its ranks share NICs.

    T = `size` · Σ over rounds of max(load / bandwidth), over the four loads in `_RoundLoad`

    The cost formulas assume a ring, in which one rank per node sends to another node. In most other
    algorithms all ranks of a node do so at once. Returns 0 if the algorithm's formula already
    accounts for that.

    Limits: ranks fill nodes in order, and rounds do not overlap. The uneven rounds of a pairwise
    all-to-all do not contend with other groups for a single NIC.
    """
    is_hierarchical = (algorithm.pattern, algorithm.name) == ("all-reduce", "hierarchical")
    if group.nics is None or algorithm.name in _NODE_AWARE_ALGORITHMS or is_hierarchical:
        return 0.0
    nics = group.nics
    root_bandwidth = nics.per_rank if algorithm.pattern == "all-to-all" else nics.lockstep
    if not 1 < group.num_nodes < group.num_ranks:
        return 0.0
    ranks_per_node = ceil(group.num_ranks / group.num_nodes)
    ranks_per_nic = min(ceil(ranks_per_node / nics.num_nics), ranks_per_node)
    loads = _round_loads(algorithm, int(group.num_ranks), ranks_per_node, ranks_per_nic, options)
    return size * sum(
        max(
            load.port / nics.fabric,
            load.nic / nics.per_rank,
            load.node / nics.per_node,
            load.root / root_bandwidth,
        )
        for load in loads
    )


@lru_cache(maxsize=256)
def _round_loads(
    algorithm: CollectiveAlgorithm,
    num_ranks: int,
    ranks_per_node: int,
    ranks_per_nic: int,
    options: CollectiveOptions,
) -> tuple[_RoundLoad, ...]:
    """Return the busiest ports' traffic per round; empty if the rank count is unsupported."""
    if algorithm.unsupported_reason(num_ranks, options):
        return ()
    num_passes = ALL_PAIRS_PASSES.get((algorithm.pattern, algorithm.name), 0)
    # With one colocated shard per rank, a push or pull is also an all-pairs pass.
    if algorithm.name == "sharded" and options.is_colocated:
        num_passes = int(options.num_servers in {None, num_ranks})
    if algorithm.name == "pairwise" and num_ranks <= _MAX_PAIRWISE_RANKS:
        num_passes = 0  # its first and last rounds stay mostly inside nodes
    inter_node_fraction = 1 - ranks_per_node / num_ranks
    nic_load = ranks_per_nic * inter_node_fraction
    node_load = ranks_per_node * inter_node_fraction
    if num_passes:
        return (_RoundLoad(1 - 1 / num_ranks, nic_load, node_load),) * num_passes
    if (algorithm.pattern, algorithm.name) == ("all-to-all", "hierarchical"):
        intra_node_load = _RoundLoad(1 - 1 / ranks_per_node, 0.0, 0.0)
        return intra_node_load, _RoundLoad(inter_node_fraction, nic_load, node_load)
    return _count_round_loads(algorithm, num_ranks, ranks_per_node, ranks_per_nic, options)


def _count_round_loads(
    algorithm: CollectiveAlgorithm,
    num_ranks: int,
    ranks_per_node: int,
    ranks_per_nic: int,
    options: CollectiveOptions,
) -> tuple[_RoundLoad, ...]:
    """Count the busiest ports' traffic per round from the algorithm's message schedule."""
    import numpy as np  # noqa: PLC0415 - not needed for NCCL's rings and trees

    round_loads = []
    for sender, receiver, size, count in algorithm.build_rounds(num_ranks, 1.0, options):
        is_remote = sender // ranks_per_node != receiver // ranks_per_node
        inter_node_bytes = np.where(is_remote, size, 0)
        port_traffic = (
            (1, size),
            (ranks_per_nic, inter_node_bytes),
            (ranks_per_node, inter_node_bytes),
            (1, inter_node_bytes),
        )
        busiest_port_loads = []
        for ranks_per_port, num_bytes in port_traffic:
            # A port is identified by the first rank that shares it.
            endpoint_ports = [
                rank - rank % ranks_per_node % ranks_per_port for rank in (sender, receiver)
            ]
            busiest_port_loads.append(
                max(
                    float(np.bincount(port_ids, num_bytes).max(initial=0.0))
                    for port_ids in endpoint_ports
                )
            )
        round_loads.append(_RoundLoad(*(count * load for load in busiest_port_loads)))
    return tuple(round_loads)


class _TwoLevelModel(NamedTuple):
    """The cost model of an all-reduce with an intra-node and an inter-node phase."""

    cost: Callable[..., TwoLevelCost]
    reduces_in_switch: bool = False
    is_pipelined: bool = True


_TWO_LEVEL_MODELS = {
    "double-binary-tree": _TwoLevelModel(nccl_tree_cost),
    "nvls-tree": _TwoLevelModel(nvls_tree_cost, reduces_in_switch=True),
    "hierarchical": _TwoLevelModel(hierarchical_ring_cost, is_pipelined=False),
}


class AllowedAlgorithms(NamedTuple):
    """The algorithms and protocols that a collective may use.

    Fields:
        algorithm: Name in the algorithm registry, or `auto`.
        protocol: Required protocol; empty for any.
        offered: Algorithms that `auto` may select; empty for all.
    """

    algorithm: str = AUTO_ALGORITHM
    protocol: str = ""
    offered: tuple[str, ...] = ()
    options: CollectiveOptions = DEFAULT_OPTIONS


ANY_ALGORITHM = AllowedAlgorithms()


def find_algorithms(
    pattern: CollectivePattern, algorithm: str, offered: Sequence[str] = ()
) -> list[CollectiveAlgorithm]:
    """Look up a collective's named algorithm, or all available algorithms for `auto`.

    Raises:
        ValueError: The algorithm is unknown.
    """
    if (pattern, algorithm) in COLLECTIVE_ALGORITHMS:
        return [COLLECTIVE_ALGORITHMS[pattern, algorithm]]
    pattern_algorithms = [
        candidate
        for (algorithm_pattern, _), candidate in COLLECTIVE_ALGORITHMS.items()
        if algorithm_pattern == pattern
    ]
    if algorithm in UNNAMED_ALGORITHMS:
        return [
            candidate for candidate in pattern_algorithms if candidate.name in offered
        ] or pattern_algorithms
    known_names = ", ".join(candidate.name for candidate in pattern_algorithms)
    raise ValueError(f"unknown {pattern} algorithm {algorithm!r}; allowed: {known_names}")


def get_cost_formula(
    algorithm: CollectiveAlgorithm, group: CommGroup, options: CollectiveOptions
) -> Callable[..., object]:
    """Return the function that computes an algorithm's cost for a process group."""
    two_level_model = _find_two_level_model(algorithm, group, options)
    return two_level_model.cost if two_level_model else algorithm.formula


def uses_gloo(cluster: Cluster) -> bool:
    """Return whether the devices are CPUs, between which torch uses gloo."""
    return cluster.device.is_cpu and not cluster.backend


def sends_rounds_over_gloo(cluster: Cluster, profile: Profile) -> bool:
    """Return whether the profile is of collectives that run as Gloo's point-to-point messages."""
    fit = profile.links.get(cluster.network.name)
    return fit is not None and fit.protocol == "gloo"


def count_crossings(cluster: Cluster, profile: Profile) -> int:
    """Return how often a step of a collective or of gossip waits for the latency of its route.

    Gloo sends nothing until the receiver's notice has arrived that it has posted its receive. A
    pipeline stage and an asynchronous server post theirs in advance.
    """
    return 2 if uses_gloo(cluster) or sends_rounds_over_gloo(cluster, profile) else 1


def default_algorithm(pattern: CollectivePattern, cluster: Cluster, profile: Profile) -> str:
    """Return the algorithm that a collective uses unless the plan names one.

    Gloo broadcasts down a binomial tree, and NCCL broadcasts and reduces along a chain. Other
    collectives use `auto` if the library's selection is modelled or no ring algorithm exists. The
    rest use a ring, as in NCCL before Volta, in gloo and on TPUs.

    Source: pytorch/gloo 3bc68391, gloo/broadcast.cc; NVIDIA/nccl v2.30.7 (73cf1122),
        src/device/broadcast.h.
    """
    if uses_gloo(cluster) and pattern == "broadcast":
        return "binomial"
    if nccl_generation(cluster) is not None and pattern in {"broadcast", "reduce"}:
        return "chain"
    has_selection_model = bool(cluster.backend or profile.algorithms)
    has_selection_model = has_selection_model or nccl_generation(cluster) is not None
    return (
        AUTO_ALGORITHM
        if has_selection_model or (pattern, "ring") not in COLLECTIVE_ALGORITHMS
        else "ring"
    )


class CollectiveEstimate(NamedTuple):
    """The estimated time of a collective with one algorithm and protocol.

    Fields:
        time: Time on idle links; infinite if the combination cannot run.
        steps: Number of rounds.
        is_tuner_estimate: Whether the time comes from NCCL's model, not a closed form.
        latency: The part of `time` that more bandwidth would not shorten.
    """

    algorithm: str
    protocol: str
    time: Seconds
    steps: Count
    is_tuner_estimate: bool = False
    latency: Seconds = 0.0


def iter_closed_form_estimates(
    pattern: CollectivePattern,
    size: Bytes,
    group: CommGroup,
    allowed: AllowedAlgorithms = ANY_ALGORITHM,
) -> Iterator[CollectiveEstimate]:
    """Yield a collective's closed-form time for each allowed algorithm and protocol.

    Raises:
        ValueError: The algorithm is unknown.
    """
    is_explicit = allowed.algorithm != AUTO_ALGORITHM
    options = allowed.options
    for algorithm in find_algorithms(pattern, allowed.algorithm, allowed.offered):
        if algorithm.unsupported_reason(int(group.num_ranks), options):
            continue
        for params in _matching_protocols(algorithm, group, is_explicit=is_explicit):
            if allowed.protocol in {"", params.fit.protocol}:
                yield _estimate_with_protocol(algorithm, size, group, params, options)


def _matching_protocols(
    algorithm: CollectiveAlgorithm, group: CommGroup, *, is_explicit: bool
) -> Sequence[ProtocolParams]:
    """Return the parameters of the protocols that support a collective algorithm.

    If none serves an explicitly requested algorithm, fall back to the general protocols, or else to
    all.
    """
    protocols = group.protocol_params or (_default_protocol(group),)
    if for_pattern := [
        params for params in protocols if algorithm.pattern in params.fit.algorithms
    ]:
        return for_pattern  # all-to-alls have a fit of their own
    matching = [
        params for params in protocols if protocol_supports(params.fit.algorithms, algorithm)
    ]
    if is_explicit and not matching:
        return [params for params in protocols if not params.fit.algorithms] or protocols
    return matching


def protocol_supports(algorithms: Sequence[str], algorithm: CollectiveAlgorithm) -> bool:
    """Return whether a protocol that lists `algorithms` supports `algorithm`.

    An empty list supports all algorithms that a library may select and that need no reducing
    switch.
    """
    if algorithms:
        return algorithm.name in algorithms
    return not (algorithm.is_in_switch or algorithm.is_explicit_only)


def _default_protocol(group: CommGroup) -> ProtocolParams:
    fit = LinkFit(
        efficiency=1.0,
        start=group.base_latency,
        hop=group.inter_node_latency,
        transfer=group.p2p_latency,
    )
    return ProtocolParams(fit, group.hop_latency, group.bandwidth, group.num_ranks)


def _estimate_with_protocol(
    algorithm: CollectiveAlgorithm,
    size: Bytes,
    group: CommGroup,
    params: ProtocolParams,
    options: CollectiveOptions,
) -> CollectiveEstimate:
    """Return a collective's time, rounds and latency; infinite above the size limit."""
    fit, hop_latency, bandwidth, _ = params
    if size > fit.largest:
        return CollectiveEstimate(algorithm.name, fit.protocol, INFINITY, 0)
    if fit.across != 1:
        bandwidth = bandwidth / _oversubscription_slowdown(algorithm, params)
    # Chunks do not wait for each other's flight, so only the way of one chunk pays for it.
    inter_node_latency = fit.hop
    path_latency = 0.0
    if group.hop_flight_time and algorithm.name in _CHUNKED_ALGORITHMS and not fit.waits:
        inter_node_latency = fit.hop - group.hop_flight_time
        hop_latency = minimum(hop_latency, inter_node_latency)
        path_latency = group.hop_flight_time * algorithm.num_steps(group.num_nodes)
    if two_level_model := _find_two_level_model(algorithm, group, options):
        time, steps, latency = _two_level_time(
            two_level_model, size, group, inter_node_latency, bandwidth
        )
    else:
        if algorithm.name == "chain" and group.nccl_topology is not None:
            # A chunk passes each node at the rate of its own NIC, however many others there are.
            num_busy_nics = maximum(bandwidth / group.nics.per_nic, 1.0) if group.nics else 1.0
            chunk_bytes = CHUNK_BYTES * CHANNELS_PER_NIC * num_busy_nics
            cost = chain_over_nodes(size, group.num_ranks, group.num_nodes, chunk_bytes)
        else:
            grain = bandwidth_delay_product(hop_latency, bandwidth)
            cost = algorithm.cost(size, group.num_ranks, replace(options, grain=grain))
        steps = cost.steps
        latency = cost.steps * hop_latency
        time = collective_time(cost, hop_latency, bandwidth)
        # Each rank also copies its own shard, which crosses no link.
        time = time + fit.own_part * size / group.num_ranks / bandwidth
        if group.nics is not None:
            is_tiny = size <= _LATENCY_BOUND_BYTES  # counting its NIC traffic would be wasted
            transfer_time = 0.0 if is_tiny else nic_bound_time(algorithm, size, group, options)
            time = maximum(time, latency + transfer_time)
    start = fit.start + path_latency
    return CollectiveEstimate(
        algorithm.name, fit.protocol, start + time, steps, latency=start + latency
    )


def _find_two_level_model(
    algorithm: CollectiveAlgorithm, group: CommGroup, options: CollectiveOptions
) -> _TwoLevelModel | None:
    """Return the cost model of an algorithm that runs on an intra-node and an inter-node level.

    A hierarchical all-reduce pairs each rank with one on every other node, so it needs
    the same number of ranks on all of them. Otherwise it runs as a flat ring.
    """
    if algorithm.pattern != "all-reduce" or group.num_nodes <= 1:
        return None
    if algorithm.name == "hierarchical" and options.per_node * group.num_nodes != group.num_ranks:
        return None
    return _TWO_LEVEL_MODELS.get(algorithm.name)


def _two_level_time(
    two_level_model: _TwoLevelModel,
    size: Bytes,
    group: CommGroup,
    hop_latency: Seconds,
    bandwidth: BytesPerSecond,
) -> tuple[Seconds, Count, Seconds]:
    """Return the time, rounds and latency of a two-level all-reduce."""
    num_nodes = group.num_nodes
    intra_node = group.intra_node
    grain = bandwidth_delay_product(hop_latency, bandwidth)
    cost = two_level_model.cost(size, group.num_ranks / num_nodes, num_nodes, grain)
    intra_node_time = cost.intra_node_bytes / (
        intra_node.all_reduce_bandwidth
        if two_level_model.reduces_in_switch
        else intra_node.bandwidth
    )
    inter_node_time = cost.inter_node_bytes / bandwidth
    latency = cost.intra_node_steps * intra_node.hop_latency + cost.inter_node_steps * hop_latency
    combine_times = maximum if two_level_model.is_pipelined else add
    time = latency + combine_times(intra_node_time, inter_node_time)
    return time, cost.intra_node_steps + cost.inter_node_steps, latency


def _oversubscription_slowdown(algorithm: CollectiveAlgorithm, params: ProtocolParams) -> Ratio:
    """Return the slowdown from sends that leave an oversubscribed switch.

    It is 1 + f (1 / cross-switch efficiency - 1), where f is the fraction of a rank's bytes that
    leave its switch. On a ring over several switches f = 1. For recursive halving with r of n
    endpoints per switch, f = (1 - r / n) n / (n - 1).
    """
    num_endpoints = params.num_endpoints
    endpoints_per_switch = min(params.fit.reach, num_endpoints)
    cross_switch_fraction = float(num_endpoints > endpoints_per_switch)
    if algorithm.name in _RECURSIVE_ALGORITHMS:
        cross_switch_fraction = (
            (1 - endpoints_per_switch / num_endpoints) * num_endpoints / max(num_endpoints - 1, 1)
        )
    return 1 + cross_switch_fraction * (1 / params.fit.across - 1)
