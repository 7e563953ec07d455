"""Time that a collective's bytes need on the NICs, when several ranks share a node.

The closed forms give every rank the bandwidth of a ring, which leaves each node once.
Most other algorithms send from all ranks of a node at once, so these share its NICs.

Limits: ranks fill nodes in order; rounds do not overlap. The uneven rounds of a
pairwise all-to-all do not contend with those of other groups for a single NIC.
"""

from __future__ import annotations

from functools import lru_cache, partial
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import CollectiveAlgorithm
from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.cost_models.formulas.elementwise import is_scalar
from rehearsal.simulator.pricing.placement import CommGroup
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.cost_models.collectives.rounds import IntArray

# Algorithms whose closed forms already count the bytes that leave a node.
_NODE_AWARE_ALGORITHMS = frozenset(
    {"ring", "bidirectional-ring", "chain", "double-binary-tree", "nvls-tree"}
    | {"in-network", "dissemination"}
)

# Passes in which every rank sends 1/n of the buffer to every other. Their n² messages
# are counted in closed form.
_ALL_PAIRS_PASSES = {
    ("all-to-all", "direct"): 1,
    ("all-to-all", "pairwise"): 1,
    ("all-gather", "direct"): 1,
    ("reduce-scatter", "direct"): 1,
    ("all-reduce", "sharded-servers"): 2,
}
_MAX_PAIRWISE_RANKS = 256  # larger groups use the closed form


class _RoundLoad(NamedTuple):
    """The bytes of one round in the busier direction, as fractions of the buffer.

    Fields:
        port: All traffic of the busiest rank.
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
    """Return the bandwidth term of a collective whose ranks share their node's NICs.

    T = S · Σ over rounds of max(port / fabric, NIC / its rate, node / all NICs, root / its fraction
    of a NIC that the roots of other groups also use)

    The closed forms give every rank the bandwidth of a ring, which leaves each node once. Most
    other algorithms send from all ranks of a node at once. The result is 0 if the closed form
    already accounts for that.

    Limits: ranks fill nodes in order, and rounds do not overlap. The uneven rounds of a pairwise
    all-to-all do not contend with other groups for a single NIC.
    """
    is_hierarchical = (algorithm.pattern, algorithm.name) == ("all-reduce", "hierarchical")
    if group.nics is None or algorithm.name in _NODE_AWARE_ALGORITHMS or is_hierarchical:
        return 0.0
    node_bandwidth, rank_bandwidth, num_nics, fabric_bandwidth, _, lockstep_bandwidth = group.nics
    root_bandwidth = rank_bandwidth if algorithm.pattern == "all-to-all" else lockstep_bandwidth
    values = (
        group.num_ranks,
        group.num_nodes,
        node_bandwidth,
        rank_bandwidth,
        num_nics,
        fabric_bandwidth,
        root_bandwidth,
    )
    if all(map(is_scalar, values)):
        return size * _time_per_byte(algorithm, options, *values)
    import numpy as np  # noqa: PLC0415 - only the arrays of a fit need it

    vectorized = np.vectorize(partial(_time_per_byte, algorithm, options), [float])
    time: Seconds = size * vectorized(*values)
    return time


def _time_per_byte(  # noqa: PLR0913, PLR0917 - flat, so that it can be vectorized
    algorithm: CollectiveAlgorithm,
    options: CollectiveOptions,
    num_ranks: Count,
    num_nodes: Count,
    node_bandwidth: BytesPerSecond,
    rank_bandwidth: BytesPerSecond,
    num_nics: Count,
    fabric_bandwidth: BytesPerSecond,
    root_bandwidth: BytesPerSecond,
) -> float:
    if not 1 < num_nodes < num_ranks:
        return 0.0
    ranks_per_node = ceil(num_ranks / num_nodes)
    ranks_per_nic = min(ceil(ranks_per_node / num_nics), ranks_per_node)
    return sum(
        max(
            load.port / fabric_bandwidth,
            load.nic / rank_bandwidth,
            load.node / node_bandwidth,
            load.root / root_bandwidth,
        )
        for load in _round_loads(algorithm, int(num_ranks), ranks_per_node, ranks_per_nic, options)
    )


@lru_cache(maxsize=256)
def _round_loads(
    algorithm: CollectiveAlgorithm,
    num_ranks: int,
    ranks_per_node: int,
    ranks_per_nic: int,
    options: CollectiveOptions,
) -> tuple[_RoundLoad, ...]:
    """Return the load of each round; empty if the rank count is unsupported."""
    if algorithm.unsupported_reason(num_ranks, options):
        return ()
    num_passes = _ALL_PAIRS_PASSES.get((algorithm.pattern, algorithm.name), 0)
    if algorithm.name == "sharded" and options.is_colocated:
        num_passes = int(options.num_servers in {None, num_ranks})
    if algorithm.name == "pairwise" and num_ranks <= _MAX_PAIRWISE_RANKS:
        num_passes = 0  # its first and last rounds stay mostly inside nodes
    if num_passes:
        inter_node_fraction = 1 - ranks_per_node / num_ranks
        return (
            _RoundLoad(
                1 - 1 / num_ranks,
                ranks_per_nic * inter_node_fraction,
                ranks_per_node * inter_node_fraction,
            ),
        ) * num_passes
    if (algorithm.pattern, algorithm.name) == ("all-to-all", "hierarchical"):
        intra_node_fraction, inter_node_fraction = (
            1 - 1 / ranks_per_node,
            1 - ranks_per_node / num_ranks,
        )
        return _RoundLoad(intra_node_fraction, 0.0, 0.0), _RoundLoad(
            inter_node_fraction,
            ranks_per_nic * inter_node_fraction,
            ranks_per_node * inter_node_fraction,
        )
    return _count_round_loads(algorithm, num_ranks, ranks_per_node, ranks_per_nic, options)


def _count_round_loads(
    algorithm: CollectiveAlgorithm,
    num_ranks: int,
    ranks_per_node: int,
    ranks_per_nic: int,
    options: CollectiveOptions,
) -> tuple[_RoundLoad, ...]:
    """Count the load of each round from the algorithm's message schedule."""
    import numpy as np  # noqa: PLC0415 - not needed for NCCL's rings and trees

    loads = []
    for sender, receiver, size, count in algorithm.build_rounds(num_ranks, 1.0, options):
        inter_node_bytes = size * (sender // ranks_per_node != receiver // ranks_per_node)
        ports = (
            (1, size),
            (ranks_per_nic, inter_node_bytes),
            (ranks_per_node, inter_node_bytes),
            (1, inter_node_bytes),
        )
        busiest = (
            max(
                float(
                    np.bincount(_port_id(endpoint, ranks_per_port, ranks_per_node), num_bytes).max(
                        initial=0.0
                    )
                )
                for endpoint in (sender, receiver)
            )
            for ranks_per_port, num_bytes in ports
        )
        loads.append(_RoundLoad(*(count * load for load in busiest)))
    return tuple(loads)


def _port_id(rank: IntArray, ranks_per_port: int, ranks_per_node: int) -> IntArray:
    """Identify each rank's port by the first rank that shares it."""
    return rank - rank % ranks_per_node % ranks_per_port
