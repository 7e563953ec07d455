"""Closed-form times of each collective algorithm and protocol on a group's links.

Sizes are in bytes, in NCCL's convention for the pattern. Latencies and bandwidths may be NumPy
arrays with one entry per profile of a calibration fit.

Limits: an algorithm's time is its closed form on an idle crossbar, bounded by the NICs of a node.
Multi-node trees have an intra-node and an inter-node level. Sends that leave an oversubscribed
switch are slowed as if all its endpoints sent at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import (
    CollectiveAlgorithm,
    CollectivePattern,
)
from rehearsal.simulator.cost_models.collectives.options import DEFAULT_OPTIONS, CollectiveOptions
from rehearsal.simulator.cost_models.collectives.table import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.cost_models.formulas.all_reduces import (
    TwoLevelCost,
    hierarchical_ring_cost,
    nccl_tree_cost,
    nvls_tree_cost,
)
from rehearsal.simulator.cost_models.formulas.collectives import (
    bandwidth_delay_product,
    collective_time,
)
from rehearsal.simulator.cost_models.formulas.elementwise import maximum
from rehearsal.simulator.cost_models.formulas.gathers import chain_over_nodes
from rehearsal.simulator.pricing.nccl.channel_search import build_communicator
from rehearsal.simulator.pricing.nccl.constants import CHUNK_BYTES
from rehearsal.simulator.pricing.nccl.topology import nccl_generation
from rehearsal.simulator.pricing.node_bytes import nic_bound_time
from rehearsal.simulator.pricing.placement import CommGroup, ProtocolParams
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

AUTO = "auto"
INFINITY = float("inf")
_LATENCY_BOUND_BYTES: Bytes = 64.0

# In these algorithms only the long-distance rounds leave a switch. In all others, the ring order
# makes every round leave it.
_RECURSIVE_ALGORITHMS = frozenset({"halving-doubling", "recursive-halving", "recursive-doubling"})


class _TwoLevelModel(NamedTuple):
    """An algorithm with different intra-node and inter-node phases.

    Fields:
        is_pipelined: Whether chunks flow through both levels at once.
    """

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

    algorithm: str = AUTO
    protocol: str = ""
    offered: tuple[str, ...] = ()
    options: CollectiveOptions = DEFAULT_OPTIONS


ANY_ALGORITHM = AllowedAlgorithms()


def find_algorithms(
    pattern: CollectivePattern, algorithm: str, offered: Sequence[str] = ()
) -> list[CollectiveAlgorithm]:
    """Return the named algorithm, or all offered algorithms for `auto`.

    Raises:
        ValueError: The algorithm is unknown.
    """
    if (pattern, algorithm) in COLLECTIVE_ALGORITHMS:
        return [COLLECTIVE_ALGORITHMS[pattern, algorithm]]
    entries = [entry for (kind, _), entry in COLLECTIVE_ALGORITHMS.items() if kind == pattern]
    if algorithm == AUTO:
        return [entry for entry in entries if entry.name in offered] or entries
    known_names = ", ".join(entry.name for entry in entries)
    raise ValueError(f"unknown {pattern} algorithm {algorithm!r}; allowed: {known_names}")


def get_cost_formula(
    algorithm: CollectiveAlgorithm, group: CommGroup, options: CollectiveOptions
) -> Callable[..., object]:
    """Return the formula that times an algorithm on a group."""
    two_level = _two_level_model(algorithm)
    if two_level and _runs_on_two_levels(algorithm, group, options):
        return two_level.cost
    return algorithm.formula


def uses_gloo(cluster: Cluster) -> bool:
    """Return whether the devices are CPUs, between which torch uses gloo."""
    return cluster.device.is_cpu and not cluster.backend


def default_algorithm(pattern: CollectivePattern, cluster: Cluster, profile: Profile) -> str:
    """Return the algorithm that a collective uses unless the plan names one.

    This is `auto` if the library's selection is modelled. Otherwise it is a ring, as in NCCL before
    Volta, in gloo, and along each axis of a TPU torus. Gloo broadcasts full buffers down a binomial
    tree, and NCCL along a chain.

    Source: pytorch/gloo 3bc68391, gloo/broadcast.cc; NVIDIA/nccl v2.30.7 (73cf1122),
        src/device/broadcast.h.
    """
    if uses_gloo(cluster) and pattern == "broadcast":
        return "binomial"
    if nccl_generation(cluster) is not None and pattern in {"broadcast", "reduce"}:
        return "chain"
    has_selection_model = bool(cluster.backend or profile.algorithms)
    has_selection_model = has_selection_model or nccl_generation(cluster) is not None
    return AUTO if has_selection_model or (pattern, "ring") not in COLLECTIVE_ALGORITHMS else "ring"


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
    """Yield an estimate for each allowed algorithm and protocol.

    Raises:
        ValueError: The algorithm is unknown.
    """
    is_explicit, options = allowed.algorithm != AUTO, allowed.options
    for algorithm in find_algorithms(pattern, allowed.algorithm, allowed.offered):
        if algorithm.unsupported_reason(int(group.num_ranks), options):
            continue
        for params in _matching_protocols(algorithm, group, is_explicit=is_explicit):
            if params.protocol == (allowed.protocol or params.protocol):
                time, steps, latency = _estimate_with_protocol(
                    algorithm, size, group, params, options
                )
                yield CollectiveEstimate(
                    algorithm.name, params.protocol, time, steps, latency=latency
                )


def _matching_protocols(
    algorithm: CollectiveAlgorithm, group: CommGroup, *, is_explicit: bool
) -> Sequence[ProtocolParams]:
    """Return the protocols that serve an algorithm.

    If none serves an explicitly requested algorithm, fall back to the general protocols, or else to
    all.
    """
    protocols = group.protocol_params or (_default_protocol(group),)
    matching = [params for params in protocols if protocol_serves(params.algorithms, algorithm)]
    if is_explicit and not matching:
        return [params for params in protocols if not params.algorithms] or protocols
    return matching


def protocol_serves(algorithms: Sequence[str], algorithm: CollectiveAlgorithm) -> bool:
    """Return whether a protocol that lists `algorithms` serves `algorithm`.

    An empty list serves all algorithms that a library may select and that need no reducing switch.
    """
    if algorithms:
        return algorithm.name in algorithms
    return not (algorithm.is_in_switch or algorithm.is_explicit_only)


def _default_protocol(group: CommGroup) -> ProtocolParams:
    return ProtocolParams(
        link="",
        protocol="simple",
        algorithms=(),
        base_latency=group.base_latency,
        hop_latency=group.hop_latency,
        inter_node_latency=group.inter_node_latency,
        bandwidth=group.bandwidth,
        max_message_bytes=INFINITY,
        endpoints_per_switch=INFINITY,
        cross_switch_efficiency=1.0,
        num_endpoints=group.num_ranks,
    )


def _estimate_with_protocol(
    algorithm: CollectiveAlgorithm,
    size: Bytes,
    group: CommGroup,
    params: ProtocolParams,
    options: CollectiveOptions,
) -> tuple[Seconds, Count, Seconds]:
    """Return time, rounds and latency; the time is infinite above the size limit."""
    if size > params.max_message_bytes:
        return INFINITY, 0, 0.0
    bandwidth = params.bandwidth
    if params.cross_switch_efficiency != 1:
        bandwidth = bandwidth / _oversubscription_slowdown(algorithm, params)
    two_level = _two_level_model(algorithm)
    if two_level and _runs_on_two_levels(algorithm, group, options):
        time, steps, latency = _two_level_time(
            two_level, size, group, params.inter_node_latency, bandwidth
        )
        return params.base_latency + time, steps, params.base_latency + latency
    if algorithm.name == "chain" and group.nccl_topology is not None:
        chunk_bytes = CHUNK_BYTES * build_communicator(group.nccl_topology).num_active_channels
        cost = chain_over_nodes(size, group.num_ranks, group.num_nodes, chunk_bytes)
    else:
        grain = bandwidth_delay_product(params.hop_latency, bandwidth)
        cost = algorithm.cost(size, group.num_ranks, replace(options, grain=grain))
    steps, latency = cost.steps, cost.steps * params.hop_latency
    time = collective_time(cost, params.hop_latency, bandwidth)
    time = time + params.local_copy_ratio * size / group.num_ranks / bandwidth
    if group.nics is not None:
        # Tiny messages are latency-bound, so counting their NIC traffic is wasted.
        transfer_time = (
            nic_bound_time(algorithm, size, group, options) if size > _LATENCY_BOUND_BYTES else 0.0
        )
        time = maximum(time, latency + transfer_time)
    return params.base_latency + time, steps, params.base_latency + latency


def _two_level_model(algorithm: CollectiveAlgorithm) -> _TwoLevelModel | None:
    return _TWO_LEVEL_MODELS.get(algorithm.name) if algorithm.pattern == "all-reduce" else None


def _runs_on_two_levels(
    algorithm: CollectiveAlgorithm, group: CommGroup, options: CollectiveOptions
) -> bool:
    """Return whether an algorithm runs with an intra-node and an inter-node level.

    A hierarchical all-reduce pairs each rank with one on every other node, so it needs
    the same number of ranks on all of them. Otherwise it runs as a flat ring.
    """
    is_multi_node = group.num_nodes > 1
    if algorithm.name != "hierarchical":
        return is_multi_node
    return is_multi_node and options.per_node * group.num_nodes == group.num_ranks


def _two_level_time(
    two_level: _TwoLevelModel,
    size: Bytes,
    group: CommGroup,
    hop_latency: Seconds,
    bandwidth: BytesPerSecond,
) -> tuple[Seconds, Count, Seconds]:
    """Return the time, rounds and latency of a two-level all-reduce."""
    num_nodes, intra_node = group.num_nodes, group.intra_node
    cost = two_level.cost(
        size,
        group.num_ranks / num_nodes,
        num_nodes,
        bandwidth_delay_product(hop_latency, bandwidth),
    )
    intra_node_time = cost.intra_node_bytes / (
        intra_node.all_reduce_bandwidth if two_level.reduces_in_switch else intra_node.bandwidth
    )
    inter_node_time = cost.inter_node_bytes / bandwidth
    latency = cost.intra_node_steps * intra_node.hop_latency + cost.inter_node_steps * hop_latency
    time = latency + (
        maximum(intra_node_time, inter_node_time)
        if two_level.is_pipelined
        else intra_node_time + inter_node_time
    )
    return time, cost.intra_node_steps + cost.inter_node_steps, latency


def _oversubscription_slowdown(algorithm: CollectiveAlgorithm, params: ProtocolParams) -> Ratio:
    """Return the slowdown from sends that leave an oversubscribed switch.

    It is 1 + f (1 / cross-switch efficiency - 1), where f is the fraction of a rank's bytes that
    leave its switch. On a ring over several switches f = 1. For recursive halving with r of n
    endpoints per switch, f = (1 - r / n) n / (n - 1).
    """
    num_endpoints, per_switch = (
        params.num_endpoints,
        min(params.endpoints_per_switch, params.num_endpoints),
    )
    cross_switch_fraction = float(num_endpoints > per_switch)
    if algorithm.name in _RECURSIVE_ALGORITHMS:
        cross_switch_fraction = (
            (1 - per_switch / num_endpoints) * num_endpoints / max(num_endpoints - 1, 1)
        )
    return 1 + cross_switch_fraction * (1 / params.cross_switch_efficiency - 1)
