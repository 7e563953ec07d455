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

from rehearsal.simulator.cost_models.collectives.algorithm import Algorithm
from rehearsal.simulator.cost_models.collectives.options import Options
from rehearsal.simulator.cost_models.formulas.elementwise import is_number
from rehearsal.simulator.pricing.placement import Group
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.cost_models.collectives.rounds import Integers

# Algorithms whose closed forms already count the bytes that leave a node.
_NODE_AWARE = frozenset(
    {"ring", "bidirectional-ring", "chain", "double-binary-tree", "nvls-tree"}
    | {"in-network", "dissemination"}
)

# Passes in which every rank sends 1/n of the buffer to every other. Their n² messages
# are counted in closed form.
_ALL_PAIRS = {
    ("all-to-all", "direct"): 1,
    ("all-to-all", "pairwise"): 1,
    ("all-gather", "direct"): 1,
    ("reduce-scatter", "direct"): 1,
    ("all-reduce", "sharded-servers"): 2,
}
_MOST_PAIRWISE = 256  # ranks whose rounds are counted one by one


class _Load(NamedTuple):
    """Bytes of one round in the busier direction, as fractions of the buffer.

    Fields:
        port: of the busiest rank, to or from anywhere [1].
        nic: of the busiest NIC, to or from other nodes [1].
        node: of the busiest node, to or from other nodes [1].
        root: of the busiest rank, to or from other nodes; 0 if all send alike [1].
    """

    port: Ratio
    nic: Ratio
    node: Ratio
    root: Ratio = 0.0


def nic_time(row: Algorithm, size: Bytes, group: Group, options: Options) -> Seconds:
    """Time of all rounds at their bottlenecks, without latency; 0 if already priced.

    T = S · Σ over rounds of max(port / fabric, NIC / its rate, node / all NICs,
    root / its share of a NIC beside the roots of other groups)

    Args:
        row: the algorithm.
        size: S, in NCCL's convention for the pattern [B].
        group: the ranks and their links.
        options: choices within the algorithm.
    """
    is_levelled = (row.pattern, row.name) == ("all-reduce", "hierarchical")
    if group.nics is None or row.name in _NODE_AWARE or is_levelled:
        return 0.0
    node, rank, adapters, fabric, _, lockstep = group.nics
    root = rank if row.pattern == "all-to-all" else lockstep
    values = (group.num_ranks, group.num_nodes, node, rank, adapters, fabric, root)
    if all(map(is_number, values)):
        return size * _per_byte(row, options, *values)
    import numpy as np  # noqa: PLC0415 - only the arrays of a fit need it

    each = np.vectorize(partial(_per_byte, row, options), [float])
    time: Seconds = size * each(*values)
    return time


def _per_byte(  # noqa: PLR0913, PLR0917 - flat, so that it can be vectorized
    row: Algorithm,
    options: Options,
    num_ranks: Count,
    num_nodes: Count,
    node: BytesPerSecond,
    rank: BytesPerSecond,
    adapters: Count,
    fabric: BytesPerSecond,
    root: BytesPerSecond,
) -> float:
    if not 1 < num_nodes < num_ranks:
        return 0.0
    per_node = ceil(num_ranks / num_nodes)
    per_nic = min(ceil(per_node / adapters), per_node)
    return sum(
        max(load.port / fabric, load.nic / rank, load.node / node, load.root / root)
        for load in _loads(row, int(num_ranks), per_node, per_nic, options)
    )


@lru_cache(maxsize=256)
def _loads(
    row: Algorithm, num_ranks: int, per_node: int, per_nic: int, options: Options
) -> tuple[_Load, ...]:
    """Loads of all rounds; none if the algorithm cannot run on so many ranks."""
    if row.allows(num_ranks, options):
        return ()
    passes = _ALL_PAIRS.get((row.pattern, row.name), 0)
    if row.name == "sharded" and options.is_colocated:
        passes = int(options.num_servers in {None, num_ranks})
    if row.name == "pairwise" and num_ranks <= _MOST_PAIRWISE:
        passes = 0  # its first and last rounds stay mostly inside nodes
    if passes:
        away = 1 - per_node / num_ranks
        return (_Load(1 - 1 / num_ranks, per_nic * away, per_node * away),) * passes
    if (row.pattern, row.name) == ("all-to-all", "hierarchical"):
        inside, away = 1 - 1 / per_node, 1 - per_node / num_ranks
        return _Load(inside, 0.0, 0.0), _Load(away, per_nic * away, per_node * away)
    return _counted(row, num_ranks, per_node, per_nic, options)


def _counted(
    row: Algorithm, num_ranks: int, per_node: int, per_nic: int, options: Options
) -> tuple[_Load, ...]:
    """Loads counted from the algorithm's own messages."""
    import numpy as np  # noqa: PLC0415 - rings and trees of NCCL do not come here

    loads = []
    for sender, receiver, size, count in row.rounds(num_ranks, 1.0, options):
        crossing = size * (sender // per_node != receiver // per_node)
        ports = (1, size), (per_nic, crossing), (per_node, crossing), (1, crossing)
        busiest = (
            max(
                float(np.bincount(_port(end, unit, per_node), amount).max(initial=0.0))
                for end in (sender, receiver)
            )
            for unit, amount in ports
        )
        loads.append(_Load(*(count * load for load in busiest)))
    return tuple(loads)


def _port(rank: Integers, per_port: int, per_node: int) -> Integers:
    """First rank of those that share a port with each rank."""
    return rank - rank % per_node % per_port
