"""The tuning model of RCCL, AMD's fork of NCCL.

    time = latency + size / (bandwidth · bandwidth ratio · correction factor)

AMD tuned the two factors to pick the fastest algorithm, not to predict times: they overestimate
large multi-node rings tenfold. So this model only selects the algorithm, and NCCL's model gives its
time.

Source: ROCm/rocm-systems 0065b2aa, projects/rccl/src/graph/tuning.cc: its tables for gfx90a, gfx942
and gfx950.

Limits: hosts have AMD CPUs and non-AMD NICs. The fastest protocol is used, whereas RCCL selects it
by size between nodes. The direct xGMI all-reduces that recent versions use for some sizes are not
modelled.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import floor, log2
from typing import Literal, NamedTuple, get_args

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.timing.nccl.tuner import NUM_PASSES, Communicator
from rehearsal.simulator.timing.nccl.tuning_constants import INFINITY, MICROSECOND, NET_OVERHEAD
from rehearsal.units import Bytes, Ratio, Seconds

Architecture = Literal["cdna-2", "cdna-3", "cdna-4"]

AMD_ARCHITECTURES: dict[str, Architecture] = {name: name for name in get_args(Architecture)}
AMD_ARCHITECTURES["cdna"] = "cdna-3"  # for data sheets that give no generation

_CORRECTION_BASE_BYTES: Bytes = 64.0  # size of the first entry of f; each next entry doubles it
_BASE_LATENCIES_US = (12, 12, 17)  # LL, LL128 and Simple
_NET_OVERHEAD_FACTORS = (2, 2, 6)  # per protocol, relative to one message on an Intel host


class RcclAlgorithmConstants(NamedTuple):
    """RCCL's tuning constants for rings or trees, each for LL, LL128 and Simple.

    Fields:
        intra_node_us, inter_node_us: Latency of one step.
        bw_ratio_two_nodes, bw_ratio_many_nodes: Usable fraction of the bandwidth on up to two
            nodes, and on more.
        correction_factors: Bandwidth multipliers for messages of 64 B, 128 B and so on; the last
            also applies to larger ones.
    """

    intra_node_us: tuple[float, ...]
    inter_node_us: tuple[float, ...]
    bw_ratio_two_nodes: tuple[Ratio, ...]
    bw_ratio_many_nodes: tuple[Ratio, ...]
    correction_factors: tuple[tuple[Ratio, ...], ...]


class RcclTuning(NamedTuple):
    """RCCL's tuning constants for one AMD GPU architecture.

    Fields:
        has_simple_tree: Whether trees may use the Simple protocol within one node.
    """

    ring: RcclAlgorithmConstants
    tree: RcclAlgorithmConstants
    has_simple_tree: bool


def _from_tenths(*values: float) -> tuple[Ratio, ...]:
    return tuple(value / 10 for value in values)


_CDNA3_RING_LL_FACTORS = _from_tenths(*[1] * 11, 10, 2, 10, 4, 4, 1, 2, 2, 1)
_CDNA3_TREE_LL_FACTORS = _from_tenths(*[1] * 6, *[10] * 5, 6, 10, 9, 10, 10, 1)
_CDNA3_RING = RcclAlgorithmConstants(
    (0.8, 0.8, 2.1), (9.5, 9.5, 320), (0.08, 0.08, 1), (0.08, 0.08, 1), ()
)
_CDNA3_TREE = RcclAlgorithmConstants(
    (0.9, 0.9, 2.3), (10.5, 10.5, 25), (0.06, 0.06, 0.11), (0.06, 0.06, 0.59), ()
)
_TUNING_BY_ARCHITECTURE: dict[Architecture, RcclTuning] = {
    "cdna-2": RcclTuning(
        RcclAlgorithmConstants(
            (0.8, 2.2, 3.6),
            (9.5, 19.8, 15.1),
            (0.04, 0.34, 1),
            (0.04, 0.34, 1),
            (
                _from_tenths(1, 1, 1, 1, 1, 2, 4, 2, 3, 5, 3, 1, 5, 5, 3, 2, 2, 1),
                _from_tenths(*[1] * 9, 3, *[10] * 6, 8, 7, 5, 4, 4, 3),
                _from_tenths(*(10, 8, 2, 10, 10, 3, 10, 1, 1, 2, 2, 1, 5, 10, 8, 8, 10, 9, 10)),
            ),
        ),
        RcclAlgorithmConstants(
            (0.8, 1.4, 2.5),
            (11.8, 18.2, 20.8),
            (0.04, 0.22, 0.91),
            (0.04, 0.22, 0.95),
            (
                _from_tenths(1, 2, 1, 1, 9, 3, 4, 1, 2, 4, 2, 1, 3, 3, 2, 2, 2, 1),
                _from_tenths(*(1, 3, 10, 1, 5, 10, 9, 10, 10, 10, 3, 1, 4, 5, 5, 4, 4, 3, 3, 2)),
                _from_tenths(
                    *(2, 10, 1, 1, 7, 2, 4, 1, 1, 3, 4, 3, 6, 8, 10, 10, 10, 10, 9),
                    *(8, 8, 8, 8, 8, 9),
                ),
            ),
        ),
        has_simple_tree=True,
    ),
    "cdna-3": RcclTuning(
        _CDNA3_RING._replace(
            correction_factors=(
                _CDNA3_RING_LL_FACTORS,
                _CDNA3_RING_LL_FACTORS,
                _from_tenths(*[1] * 22, 7, 2, 10),
            )
        ),
        _CDNA3_TREE._replace(
            correction_factors=(
                _CDNA3_TREE_LL_FACTORS,
                _CDNA3_TREE_LL_FACTORS,
                _from_tenths(*[1] * 15, 7, *[10] * 5, 7, 7, 5, 6),
            )
        ),
        has_simple_tree=False,
    ),
    "cdna-4": RcclTuning(
        _CDNA3_RING._replace(
            correction_factors=(
                _CDNA3_RING_LL_FACTORS,
                _from_tenths(*[1] * 11, *(10, 2, 10, 4, 4, 1, 2, 1, 1, 1, 1, 55, 1, 1, 10)),
                _from_tenths(*[1] * 20, 9, 1, 10, 1, 6, 10),
            )
        ),
        _CDNA3_TREE._replace(
            correction_factors=(
                _CDNA3_TREE_LL_FACTORS,
                _from_tenths(
                    *(*[1] * 6, *[10] * 5, 6, 10, 9, *[10] * 5), *(20, 20, 10, 1, 9, 9, 1)
                ),
                _from_tenths(*[1] * 15, 7, 10, *[1] * 5, 7, 1.5, 6, 1, 6),
            )
        ),
        has_simple_tree=False,
    ),
}


def rccl_tuner_time(
    pattern: CollectivePattern,
    algorithm: str,
    size: Bytes,
    comm: Communicator,
    architecture: Architecture,
) -> Seconds:
    """Return RCCL's predicted time for a collective algorithm with its best protocol.

    The result is infinite for anything but `ring` and `double-binary-tree`.
    """
    tuning = _TUNING_BY_ARCHITECTURE[architecture]
    if algorithm == "ring":
        return min(_ring_times(pattern, size, comm, tuning.ring))
    if algorithm == "double-binary-tree":
        return min(_tree_times(size, comm, tuning))
    return INFINITY


def _ring_times(
    pattern: CollectivePattern, size: Bytes, comm: Communicator, constants: RcclAlgorithmConstants
) -> Iterator[Seconds]:
    """Yield RCCL's predicted ring time for the protocols LL, LL128 and Simple."""
    num_passes = NUM_PASSES[pattern]
    num_ranks = comm.num_ranks
    num_nodes = comm.num_nodes
    rate = _total_bandwidth(comm) * num_ranks / (num_passes * (num_ranks - 1))
    bw_ratios = constants.bw_ratio_many_nodes if num_nodes > 2 else constants.bw_ratio_two_nodes
    for protocol_index, base_latency in enumerate(_BASE_LATENCIES_US):
        overhead = 0.0
        correction_factor = 1.0
        if num_nodes > 1:
            overhead = _NET_OVERHEAD_FACTORS[protocol_index] * NET_OVERHEAD / MICROSECOND
            correction_factor = _correction_factor(
                constants.correction_factors[protocol_index], size
            )
        intra_latency = (num_ranks - num_nodes) * max(
            constants.intra_node_us[protocol_index], overhead
        )
        inter_latency = (num_nodes - 1) * constants.inter_node_us[protocol_index]
        latency = MICROSECOND * (base_latency + num_passes * (intra_latency + inter_latency))
        yield latency + size / (rate * bw_ratios[protocol_index] * correction_factor)


def _tree_times(size: Bytes, comm: Communicator, tuning: RcclTuning) -> Iterator[Seconds]:
    """Yield RCCL's predicted tree all-reduce time for the protocols LL, LL128 and Simple."""
    constants = tuning.tree
    num_nodes = comm.num_nodes
    bw_ratios = constants.bw_ratio_many_nodes if num_nodes > 2 else constants.bw_ratio_two_nodes
    for protocol_index, base_latency in enumerate(_BASE_LATENCIES_US):
        intra_latency = (comm.ranks_per_node - 1) * constants.intra_node_us[protocol_index]
        inter_latency = comm.tree_depth * constants.inter_node_us[protocol_index]
        latency = MICROSECOND * (base_latency + 2 * (intra_latency + inter_latency))
        rate = _total_bandwidth(comm) / 2 * bw_ratios[protocol_index]
        time = latency + size / (
            rate * _correction_factor(constants.correction_factors[protocol_index], size)
        )
        is_simple = protocol_index == len(_BASE_LATENCIES_US) - 1
        is_enabled = tuning.has_simple_tree or not is_simple
        yield time if is_enabled or num_nodes > 1 else INFINITY


def _total_bandwidth(comm: Communicator) -> float:
    num_channels, intra_node_bw, inter_node_bw = comm.ring
    return num_channels * (inter_node_bw if comm.num_nodes > 1 else intra_node_bw)


def _correction_factor(factors: tuple[Ratio, ...], size: Bytes) -> Ratio:
    index = floor(log2(max(size, _CORRECTION_BASE_BYTES) / _CORRECTION_BASE_BYTES))
    return factors[min(index, len(factors) - 1)]
