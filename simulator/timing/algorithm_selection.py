"""Select the algorithm and protocol of a collective and estimate its time.

With `auto`, NVIDIA GPUs run what NCCL's tuner predicts to be fastest, and AMD GPUs follow RCCL's
tuner. The choice is timed with the calibrated link latency and bandwidth if they cover it, and
otherwise with NCCL's estimate. MPI selects from a lookup table. Other devices run whichever
algorithm is fastest on the calibrated links.

Sizes are in bytes, in NCCL's convention for the pattern.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    NVLS_ALGORITHMS,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.simulator.timing.collective_estimates import (
    ANY_ALGORITHM,
    INFINITY,
    AllowedAlgorithms,
    CollectiveEstimate,
    iter_closed_form_estimates,
)
from rehearsal.simulator.timing.group_placement import CommGroup
from rehearsal.simulator.timing.nccl.channel_search import (
    NcclTopology,
    build_communicator,
    corrected_tuner_time,
)
from rehearsal.simulator.timing.nccl.rccl_tuner import rccl_tuner_time
from rehearsal.simulator.timing.nccl.tuner import (
    NUM_PASSES,
    Communicator,
    TunerEstimate,
    iter_tuner_estimates,
    size_cache_key,
)
from rehearsal.simulator.timing.nccl.tuning_constants import (
    MAX_BANDWIDTHS,
    MAX_GPUS_PER_BOARD,
    NVLINK_DOMAINS,
    PROTOCOLS,
)
from rehearsal.topologies.bus_bandwidths import MIN_WIRE_RATE_NODES
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds, parse_quantity

_DOUBLE_TREE_ALGORITHMS = frozenset({"double-binary-tree", "nvls-tree"})
_TREE_OR_SWITCH_ALGORITHMS = NVLS_ALGORITHMS | _DOUBLE_TREE_ALGORITHMS
_RING_ALGORITHMS = frozenset({"ring", "bidirectional-ring", "multi-ring"})
_SWITCHLESS_ALGORITHMS = ("ring", "tree")
_ROUNDING_MARGIN = 1.001

# The time of a ring step between nodes with 128 to 512 KiB per rank is the same on 16 to 128 nodes
# (aliyun/SimAI @3454d0d2, astra-sim-alibabacloud/inputs/ratio/nic_ratio.csv, at 400 GB/s a node).
MIN_RING_STEP: Seconds = parse_quantity("6.2 us", "s")
# Smaller chunks take 3.9 us there, 3.1 in NVIDIA/nccl issue 812, and 2.4 and 3.7 on Google's RoCE.
_MIN_LL_RING_STEP: Seconds = parse_quantity("3.4 us", "s")

AlgorithmsBySize = tuple[
    tuple[str, str], ...
]  # exclusive size limit and algorithm; the last has no limit

_ANY_SIZE = "any"
_RECURSIVE_DOUBLING = "recursive-doubling"
_HALVING_DOUBLING = "halving-doubling"
_TREE = "tree"
_SCATTER_ALL_GATHER = "scatter-all-gather"

# Open MPI's tables. Each rule applies to communicators with fewer ranks than its first entry.
_OPEN_MPI_ALL_REDUCE_RULES: tuple[tuple[float, AlgorithmsBySize], ...] = (
    (4, (("4 KiB", _RECURSIVE_DOUBLING), ("256 KiB", "ring"), (_ANY_SIZE, _HALVING_DOUBLING))),
    (16, (("8 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (32, (("4 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (64, (("128 B", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (128, (("256 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (256, (("128 KiB", _TREE), ("256 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (512, (("4 KiB", _TREE), (_ANY_SIZE, _HALVING_DOUBLING))),
    (4096, (("2 KiB", _TREE), ("16 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    (
        float("inf"),
        (("2 KiB", _TREE), ("32 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING)),
    ),
)
_ONE_RANK_PER_NODE_RULES: tuple[tuple[float, AlgorithmsBySize], ...] = (
    (8, ((_ANY_SIZE, _RECURSIVE_DOUBLING),)),
    (
        16,
        (
            ("256 KiB", _RECURSIVE_DOUBLING),
            ("1 MiB", _HALVING_DOUBLING),
            (_ANY_SIZE, _RECURSIVE_DOUBLING),
        ),
    ),
    (32, (("32 KiB", _RECURSIVE_DOUBLING), ("128 KiB", _TREE), (_ANY_SIZE, _HALVING_DOUBLING))),
    (65, (("128 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, _HALVING_DOUBLING))),
    *_OPEN_MPI_ALL_REDUCE_RULES[4:],
)
_OPEN_MPI_ALL_GATHER_RULES: tuple[tuple[float, AlgorithmsBySize], ...] = (  # sizes are per rank
    (32, ((_ANY_SIZE, _RECURSIVE_DOUBLING),)),
    (64, (("1 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, "ring"))),
    (256, (("512 B", _RECURSIVE_DOUBLING), (_ANY_SIZE, "ring"))),
    (1024, (("1 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, "ring"))),
    (float("inf"), (("4 KiB", _RECURSIVE_DOUBLING), (_ANY_SIZE, "ring"))),
)
_OPEN_MPI_REDUCE_SCATTER_RULES: tuple[tuple[float, AlgorithmsBySize], ...] = (
    (4, ((_ANY_SIZE, "ring"),)),
    (32, (("256 KiB", "recursive-halving"), (_ANY_SIZE, "ring"))),
    (64, (("512 KiB", "recursive-halving"), (_ANY_SIZE, "ring"))),
    (float("inf"), ((_ANY_SIZE, "recursive-halving"),)),
)
_OPEN_MPI_BROADCAST_RULES: tuple[tuple[float, AlgorithmsBySize], ...] = (
    (8, (("1 MiB", "binomial"), (_ANY_SIZE, "chain"))),
    (16, ((_ANY_SIZE, "binomial"),)),
    (32, (("1 MiB", "binomial"), (_ANY_SIZE, _SCATTER_ALL_GATHER))),
    (1024, ((_ANY_SIZE, "binomial"),)),
    (float("inf"), (("512 KiB", "binomial"), (_ANY_SIZE, _SCATTER_ALL_GATHER))),
)
_NON_POWER_OF_TWO_VARIANTS = {"recursive-doubling": "bruck", "recursive-halving": "pat"}


def select_algorithm(
    pattern: CollectivePattern,
    size: Bytes,
    group: CommGroup,
    allowed: AllowedAlgorithms = ANY_ALGORITHM,
) -> CollectiveEstimate:
    """Return the algorithm, protocol and time of a collective.

    Raises:
        ValueError: No allowed algorithm supports the group.
    """
    candidates = _candidate_estimates(pattern, size, group, allowed)
    fastest = min(candidates, key=lambda estimate: estimate.time, default=None)
    if fastest is None or fastest.time == INFINITY:
        ranks_text = f"{int(group.num_ranks)} ranks"
        protocol_text = f" with protocol {allowed.protocol}" if allowed.protocol else ""
        raise ValueError(
            f"{allowed.algorithm} {pattern} does not support {ranks_text}{protocol_text}"
        )
    if allowed.algorithm != AUTO_ALGORITHM or allowed.protocol or fastest.protocol not in PROTOCOLS:
        return fastest
    # Name the protocol that NCCL's tuner would use at this size.
    tuner_estimates = _tuner_estimates(pattern, size, _nominal_communicator(pattern, group))
    if options := tuner_estimates.get(fastest.algorithm):
        preferred = min(options, key=lambda option: option.time(size))
        return fastest._replace(protocol=preferred.protocol)
    return fastest


def select_algorithm_on_topology(
    pattern: CollectivePattern,
    size: Bytes,
    group: CommGroup,
    allowed: AllowedAlgorithms,
    *,
    has_switches: bool,
) -> str:
    """Return the algorithm that the library selects on an explicit network topology.

    With switches, the choice is the same as on a non-blocking network, because libraries such as
    NCCL cannot see the links between nodes. Without switches, hosts forward traffic, and the
    library is taken to select the faster of a ring and a binomial tree.

    Raises:
        ValueError: No allowed algorithm supports the group.
    """
    if allowed.algorithm == AUTO_ALGORITHM and not has_switches:
        offered_algorithms = tuple(
            name for name in _SWITCHLESS_ALGORITHMS if (pattern, name) in COLLECTIVE_ALGORITHMS
        )
        group = replace(group, nccl_topology=None, protocol_params=())
        allowed = allowed._replace(offered=offered_algorithms)
    return select_algorithm(pattern, size, group, allowed).algorithm


def selected_algorithm_time(
    pattern: CollectivePattern,
    size: Bytes,
    group: CommGroup,
    allowed: AllowedAlgorithms = ANY_ALGORITHM,
) -> Seconds:
    """Return a collective's time with the selected algorithm."""
    candidates = _candidate_estimates(pattern, size, group, allowed)
    return float(min((estimate.time for estimate in candidates), default=INFINITY))


@lru_cache(maxsize=4096)  # collectives recur across stages, reports and plans
def _candidate_estimates(
    pattern: CollectivePattern, size: Bytes, group: CommGroup, allowed: AllowedAlgorithms
) -> list[CollectiveEstimate]:
    """Return a collective's estimates for the named algorithm, or the library's choice.

    If none of NCCL's algorithms applies, return closed-form estimates of all allowed ones.
    """
    if allowed.algorithm == AUTO_ALGORITHM and group.backend:
        name = select_mpi_algorithm(group.backend, pattern, size, group.num_ranks, group.num_nodes)
        selected = allowed._replace(algorithm=name or AUTO_ALGORITHM)
        return _closed_form_estimates(pattern, size, group, selected)
    if allowed.algorithm != AUTO_ALGORITHM:
        return _estimate_algorithm(pattern, size, group, allowed)
    candidates = _estimate_tuner_choice(pattern, size, group, allowed, INFINITY)
    if candidates and pattern == "all-reduce" and 1 < group.num_nodes < MIN_WIRE_RATE_NODES:
        # A measured rate that no ring can reach was a tree's, whatever the tuner's model selects.
        tree = allowed._replace(algorithm="double-binary-tree")
        if group.protocol_params and group.num_nodes <= group.protocol_params[0].fit.tree_nodes:
            return _closed_form_estimates(pattern, size, group, tree)
        if group.nics and INFINITY > group.bus_bandwidth > _ROUNDING_MARGIN * group.nics.per_node:
            candidates += _closed_form_estimates(pattern, size, group, tree)
    if (topology := group.nccl_topology) and topology.rated_bandwidth < topology.network_bandwidth:
        # A NIC that is stated to be faster may still report its data sheet's rate to the tuner.
        candidates += _estimate_tuner_choice(
            pattern, size, group, allowed, topology.rated_bandwidth
        )
    return candidates or _closed_form_estimates(pattern, size, group, allowed)


def _estimate_tuner_choice(
    pattern: CollectivePattern,
    size: Bytes,
    group: CommGroup,
    allowed: AllowedAlgorithms,
    max_bandwidth: BytesPerSecond,
) -> list[CollectiveEstimate]:
    """Return the estimates of what the tuner selects if it sees NICs of at most `max_bandwidth`.

    The library's estimates select the algorithm, even if the link fits time another faster.
    """
    communicator = _nominal_communicator(pattern, group, max_bandwidth)
    tuner_estimates = _tuner_estimates(pattern, size, communicator)
    offered_algorithms = allowed.offered or tuple(tuner_estimates)
    tuner_times = {
        algorithm: _tuner_time(pattern, estimates, size, group, communicator)
        for algorithm, estimates in tuner_estimates.items()
        if (pattern, algorithm) in COLLECTIVE_ALGORITHMS and algorithm in offered_algorithms
    }
    candidates: list[CollectiveEstimate] = []
    for min_time in sorted(set(tuner_times.values())):
        for algorithm, time in tuner_times.items():
            if time == min_time:
                restricted = allowed._replace(algorithm=algorithm)
                candidates += _estimate_algorithm(pattern, size, group, restricted)
        if any(estimate.time < INFINITY for estimate in candidates):
            break  # the library never runs an algorithm that it expects to be slower
    return candidates


def _closed_form_estimates(
    pattern: CollectivePattern, size: Bytes, group: CommGroup, allowed: AllowedAlgorithms
) -> list[CollectiveEstimate]:
    estimates = iter_closed_form_estimates(pattern, size, group, allowed)
    return [_on_site_fabric(estimate, pattern, size, group) for estimate in estimates]


def _tuner_time(
    pattern: CollectivePattern,
    estimates: Sequence[TunerEstimate],
    size: Bytes,
    group: CommGroup,
    communicator: Communicator | None,
) -> Seconds:
    """Return the time that NCCL's or RCCL's tuner predicts for one algorithm."""
    algorithm = estimates[0].algorithm
    topology = group.nccl_topology
    if not topology or not communicator or (algorithm in NVLS_ALGORITHMS and not topology.has_nvls):
        return INFINITY
    if topology.rccl_architecture is not None:
        return rccl_tuner_time(pattern, algorithm, size, communicator, topology.rccl_architecture)
    return min(estimate.time(size) for estimate in estimates)


def _nominal_communicator(
    pattern: CollectivePattern, group: CommGroup, max_bandwidth: BytesPerSecond = INFINITY
) -> Communicator | None:
    """Model the NCCL communicator at nominal link rates; None if its tuner does not apply."""
    if pattern not in NUM_PASSES or group.nccl_topology is None:
        return None
    nominal = group.nccl_topology._replace(nic_slowdown=1.0, fabric_slowdown=1.0, extra_latency=0.0)
    bandwidth = min(nominal.network_bandwidth, max_bandwidth)
    return build_communicator(nominal._replace(network_bandwidth=bandwidth))


def _tuner_estimates(
    pattern: CollectivePattern, size: Bytes, communicator: Communicator | None
) -> dict[str, tuple[TunerEstimate, ...]]:
    """Return the NCCL tuner's time estimates by algorithm; empty without a communicator."""
    if communicator is None:
        return {}
    return _cached_tuner_estimates(pattern, size_cache_key(size, communicator), communicator)


@lru_cache(maxsize=1024)
def _cached_tuner_estimates(
    pattern: CollectivePattern, size: Bytes, communicator: Communicator
) -> dict[str, tuple[TunerEstimate, ...]]:
    by_algorithm: dict[str, tuple[TunerEstimate, ...]] = {}
    for tuner_estimate in iter_tuner_estimates(pattern, size, communicator):
        algorithm = tuner_estimate.algorithm
        by_algorithm[algorithm] = (*by_algorithm.get(algorithm, ()), tuner_estimate)
    return by_algorithm


def _estimate_algorithm(
    pattern: CollectivePattern, size: Bytes, group: CommGroup, allowed: AllowedAlgorithms
) -> list[CollectiveEstimate]:
    """Return one algorithm's time per protocol, from calibration or else NCCL's model.

    NCCL's estimates were validated on measured all-reduces. An all-gather or a reduce-scatter is
    half an all-reduce and uses the same protocols.
    """
    closed_forms = _closed_form_estimates(pattern, size, group, allowed)
    if not closed_forms or group.nccl_topology is None:
        return closed_forms
    # The tuner chooses by the nominal rate, but the collective runs at the host's.
    communicator = _nominal_communicator(pattern, group, group.nccl_topology.host_bandwidth)
    tuner_estimates = _tuner_estimates(pattern, size, communicator).get(allowed.algorithm)
    if not tuner_estimates:
        return closed_forms
    is_nccl_supported = any(tuner_estimate.is_enabled for tuner_estimate in tuner_estimates)
    # Closed forms without a fit give way to NCCL's estimates below.
    estimates = [
        estimate
        if not is_nccl_supported or _is_calibrated(allowed.algorithm, estimate.protocol, group)
        else estimate._replace(time=INFINITY)
        for estimate in closed_forms
    ]
    name = closed_forms[0].algorithm
    steps = closed_forms[0].steps
    for tuner_estimate in tuner_estimates:
        algorithm = tuner_estimate.algorithm
        protocol = tuner_estimate.protocol
        if allowed.protocol not in {"", protocol} or _is_calibrated(algorithm, protocol, group):
            continue
        if algorithm == "nvls-tree" and tuner_estimate.is_enabled:
            time = _nvls_tree_time(tuner_estimate, size, group, group.nccl_topology)
        else:
            time = corrected_tuner_time(tuner_estimate, size, group.nccl_topology)
        latency = corrected_tuner_time(tuner_estimate, 0.0, group.nccl_topology)
        if algorithm in _DOUBLE_TREE_ALGORITHMS:
            time = maximum(time, latency + _tree_nic_time(size, group))
        estimate = CollectiveEstimate(
            name, protocol, time, steps, is_tuner_estimate=True, latency=latency
        )
        estimates.append(_on_site_fabric(estimate, pattern, size, group))
    if name == "ring" and not group.ring_step and not _is_calibrated(name, "ll128", group):
        return [_pace_by_network(estimate, group) for estimate in estimates]
    return estimates


def _on_site_fabric(
    estimate: CollectiveEstimate, pattern: CollectivePattern, size: Bytes, group: CommGroup
) -> CollectiveEstimate:
    """Return an estimate within the ring step and the bus bandwidths that are known of a site.

    The group's rates already hold a ring to the bus bandwidth. Trees on few nodes and switches that
    reduce send fewer bytes per node, but the stated value was measured with them.
    """
    if group.fabric_limit < INFINITY and pattern in NUM_PASSES:
        bus_bytes = NUM_PASSES[pattern] * (1 - 1 / group.num_ranks) * size
        min_time = estimate.latency + bus_bytes / group.fabric_limit
        estimate = estimate._replace(time=maximum(estimate.time, min_time))
    if estimate.algorithm in _RING_ALGORITHMS and group.ring_step:
        min_time = estimate.steps * group.ring_step
    elif estimate.algorithm in _TREE_OR_SWITCH_ALGORITHMS and group.bus_bandwidth < INFINITY:
        min_time = estimate.latency + 2 * (1 - 1 / group.num_ranks) * size / group.bus_bandwidth
    else:
        return estimate
    return estimate._replace(time=maximum(estimate.time, min_time))


def _pace_by_network(estimate: CollectiveEstimate, group: CommGroup) -> CollectiveEstimate:
    """Return a ring's estimate with no step shorter than a network hop.

    NCCL's tuner adds up the hops that one chunk takes, most of them within nodes. But every step
    also sends a chunk over the network, so small chunks advance at the network's pace. The time
    then grows with the number of ranks twice as fast as the tuner expects. That pace is the one
    measured on tuned fabrics, or the longer latency that a plan states.

    Limits: this does not hold between NVLink racks, whose rings were measured to be faster.
    """
    if group.num_nodes <= 1 or group.num_ranks > MAX_GPUS_PER_BOARD * group.num_nodes:
        return estimate
    step_time = _MIN_LL_RING_STEP if estimate.protocol == "ll" else MIN_RING_STEP
    step_time = max(step_time, group.pacing_latency)
    paced_time = estimate.steps * minimum(step_time, group.inter_node_latency)
    return estimate._replace(time=maximum(estimate.time, paced_time))


def _nvls_tree_time(
    estimate: TunerEstimate, size: Bytes, group: CommGroup, topology: NcclTopology
) -> Seconds:
    """Return an NVLS tree's time at the lower of the rates of its NVSwitches and its NICs.

    NCCL's tuner holds the NVLink channels to the rate of the network's, and then applies the
    efficiency of NVLS. Two B200 nodes are 1.4 times as fast as that: they fill their NICs. A rack
    has more channels than a board, but the same limit per GPU.
    """
    unlimited = topology._replace(network_bandwidth=INFINITY, nic_slowdown=1.0)
    communicator = build_communicator(unlimited._replace(extra_latency=0.0))
    (nvlink_bound,) = _tuner_estimates("all-reduce", size, communicator)["nvls-tree"]
    generation = topology.generation
    channel_limit = MAX_BANDWIDTHS[generation].nvls_tree[communicator.node_count_index]
    gpu_limit = NVLINK_DOMAINS[generation].num_nvls_channels * channel_limit
    bus_factor = 2 * (1 - 1 / topology.num_ranks)
    nvlink_time_per_byte = max(1 / nvlink_bound.bandwidth, bus_factor / gpu_limit)
    time_per_byte = maximum(nvlink_time_per_byte, _tree_nic_time(1.0, group))
    return corrected_tuner_time(estimate._replace(bandwidth=1 / time_per_byte), size, unlimited)


def _tree_nic_time(size: Bytes, group: CommGroup) -> Seconds:
    """Return the time that the busiest node of a double binary tree spends sending.

    Each edge carries half of the buffer in each direction. A node has at most three edges in one
    tree and is a leaf of the other. With two or three nodes, one node has that many edges. NCCL's
    estimate counts a ring's 2 (n - 1) / n buffers, which can be less.
    """
    if group.nics is None or group.num_nodes <= 1:
        return 0.0
    return min(group.num_nodes, 4) * size / 2 / group.nics.per_node


def _is_calibrated(algorithm: str, protocol: str, group: CommGroup) -> bool:
    """Return whether the link was calibrated for this collective algorithm and protocol.

    A protocol's calibration covers the algorithms that it lists, or the ring if it lists none. If
    several ring protocols were calibrated, the measurements span all message sizes and cover any
    protocol.
    """
    if not group.protocol_params:
        return algorithm == "ring" and protocol == "simple"
    fits = [params.fit for params in group.protocol_params]
    if any(algorithm in fit.algorithms for fit in fits):
        return True
    ring_protocols = [fit.protocol for fit in fits if not fit.algorithms]
    return algorithm == "ring" and (len(ring_protocols) > 1 or protocol in ring_protocols)


def select_mpi_algorithm(
    library: str, pattern: CollectivePattern, size: Bytes, num_ranks: Count, num_nodes: Count
) -> str | None:
    """Return the algorithm that `open-mpi` or `mpich` selects, or None if unknown.

    Limits: an algorithm that is not implemented maps to one with about the same traffic and rounds.
    Neighbour and pairwise exchanges map to a ring. Butterflies and an all-gather with a local sum
    map to recursive doubling. K-nomial and binary trees map to a binomial tree.
    Sources: open-mpi/ompi 8efebee7, ompi/mca/coll/tuned/coll_tuned_decision_fixed.c;
        pmodels/mpich 0f75f277, maint/tuning/coll/mpir/generic.json.
    """
    is_power_of_two = int(num_ranks) & (int(num_ranks) - 1) == 0
    if library == "mpich":
        algorithm = _select_mpich_algorithm(
            pattern, size, num_ranks, is_power_of_two=is_power_of_two
        )
    else:
        algorithm = _select_open_mpi_algorithm(pattern, size, num_ranks, num_nodes)
    # The all-reduce schedules handle any rank count themselves.
    if algorithm is None or is_power_of_two or pattern == "all-reduce":
        return algorithm
    return _NON_POWER_OF_TWO_VARIANTS.get(algorithm, algorithm)


def _select_open_mpi_algorithm(
    pattern: CollectivePattern, size: Bytes, num_ranks: Count, num_nodes: Count
) -> str | None:
    match pattern:
        case "all-reduce":
            rules = (
                _ONE_RANK_PER_NODE_RULES if num_nodes == num_ranks else _OPEN_MPI_ALL_REDUCE_RULES
            )
        case "all-gather":
            rules = _OPEN_MPI_ALL_GATHER_RULES
            size = size / num_ranks
        case "reduce-scatter":
            rules = _OPEN_MPI_REDUCE_SCATTER_RULES
        case "broadcast":
            rules = _OPEN_MPI_BROADCAST_RULES
        case _:
            return None
    return _algorithm_for_size(size, next(rule for limit, rule in rules if num_ranks < limit))


def _select_mpich_algorithm(
    pattern: CollectivePattern, size: Bytes, num_ranks: Count, *, is_power_of_two: bool
) -> str | None:
    match pattern:
        case "all-reduce":
            # Halving needs at least one 4 B element per rank.
            min_halving_size = max(parse_quantity("9 B", "B"), 4.0 * num_ranks)
            return _RECURSIVE_DOUBLING if size < min_halving_size else _HALVING_DOUBLING
        case "all-gather":
            size_limit = "512 KiB" if is_power_of_two else "80 KiB"
            return _algorithm_for_size(
                size, ((size_limit, _RECURSIVE_DOUBLING), (_ANY_SIZE, "ring"))
            )
        case "reduce-scatter":
            return _algorithm_for_size(
                size, (("512 KiB", "recursive-halving"), (_ANY_SIZE, "ring"))
            )
        case "broadcast":
            is_small_group = num_ranks < 8
            return (
                "binomial" if is_small_group else _algorithm_for_size(size, _MPICH_BROADCAST_RULES)
            )
        case _:
            return None


_MPICH_BROADCAST_RULES: AlgorithmsBySize = (
    ("12 KiB", "binomial"),
    (_ANY_SIZE, _SCATTER_ALL_GATHER),
)


def _algorithm_for_size(size: Bytes, rules: AlgorithmsBySize) -> str:
    """Return the algorithm of the first rule whose limit exceeds `size`."""
    names = (name for size_limit, name in rules[:-1] if size < parse_quantity(size_limit, "B"))
    return next(names, rules[-1][1])
