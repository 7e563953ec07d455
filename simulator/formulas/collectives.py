"""The latency-bandwidth (α-β) cost model of collectives on an idle network.

Every rank has one full-duplex link to a non-blocking switch. A collective runs in rounds of
concurrent sends. Each round takes the message latency α plus the transfer time of its busiest link.

Limits: rounds run in lockstep, and reduction is free. Contention between collectives is left to the
network simulation.
"""

from __future__ import annotations

from sys import float_info

from rehearsal.models.records import record
from rehearsal.simulator.formulas.scalar_or_array import (
    ceil,
    is_any_above_one,
    log2,
    maximum,
    minimum,
)
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds

_MIN_BANDWIDTH_DELAY_BYTES: Bytes = 1.0


@record(kw_only=True)
class CollectiveCost:
    """The number of rounds and the bytes sent by one collective.

    Attributes:
        steps: Number of sequential rounds.
        port_bytes: Bytes on the busiest link and direction, summed over the rounds.
        wire_bytes: Total bytes of all sends.
    """

    steps: Count
    port_bytes: Bytes
    wire_bytes: Bytes


def collective_time(cost: CollectiveCost, latency: Seconds, bandwidth: BytesPerSecond) -> Seconds:
    """Time of a collective on an idle crossbar.

    T = steps · α + port bytes / bandwidth

    `latency` is α per message, and `bandwidth` is per link and direction.

    Assumes: identical full-duplex links, rounds in lockstep, and free reduction.

    Source: the α-β model of Thakur, Rabenseifner and Gropp, Optimization of Collective
        Communication Operations in MPICH, 2005 (from memory).

    >>> cost = CollectiveCost(steps=14, port_bytes=1.75e9, wire_bytes=1.4e10)
    >>> collective_time(cost, latency=0.0, bandwidth=1e11)
    0.0175
    """
    return cost.steps * latency + cost.port_bytes / bandwidth


def optimal_num_chunks(size: Bytes, fill_steps: Count, grain: Bytes) -> Count:
    """Number of chunks that minimizes the time of a pipelined transfer.

    k = max(1, ⌈√(f S / g)⌉)

    With k chunks the transfer takes (k + f) (α + S / (k · bandwidth)).

    Args:
        fill_steps: f, rounds until the last link is busy.
        grain: g = α · bandwidth, or a typical value if these are unknown.

    Assumes: all rounds of the pipeline take equally long.

    Source: derived above.

    >>> optimal_num_chunks(1600.0, 4, grain=1.0)
    80
    """
    return maximum(1, ceil((maximum(fill_steps, 0) * size / grain) ** 0.5))


def bandwidth_delay_product(latency: Seconds, bandwidth: BytesPerSecond) -> Bytes:
    """Bandwidth-delay product of a link, which sets the optimal chunk size.

    g = max(α · bandwidth, 1 B)

    Assumes: a link without latency still sends whole bytes.

    Source: derived in `optimal_num_chunks`.

    >>> bandwidth_delay_product(2.0, 8.0)
    16.0
    """
    # A missing link has infinite bandwidth; the cap avoids 0 · inf.
    return maximum(latency * minimum(bandwidth, float_info.max), _MIN_BANDWIDTH_DELAY_BYTES)


def num_hops(num_ranks: Count) -> Count:
    """Total hops of all blocks in a binomial tree: the set bits of 0 … n - 1.

    B(n) = Σ over k of 2^k ⌊n / 2^(k+1)⌋ + max(0, n mod 2^(k+1) - 2^k)

    Assumes: a block for the rank i positions ahead takes one hop per set bit of i.

    Source: derived above, counting bit k of 0 … n - 1 by periods of 2^(k+1).

    >>> num_hops(8)
    12
    """
    total_hops = 0 * num_ranks
    period = 1
    while is_any_above_one(num_ranks / period):
        half_period = period
        period = 2 * period
        total_hops = total_hops + half_period * (num_ranks // period)
        total_hops = total_hops + maximum(0, num_ranks % period - half_period)
    return total_hops


def num_doublings(num_ranks: Count) -> Count:
    """Number of doublings needed to reach `num_ranks` from one.

    ⌈log₂ n⌉

    Assumes: there is at least one rank.

    Source: derived above.

    >>> num_doublings(9)
    4
    """
    return ceil(log2(num_ranks))
