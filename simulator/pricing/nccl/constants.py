"""The constants of NCCL's tuning model: latencies of a step, and caps on rates.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc and src/graph/topo.h. NVIDIA
set them so that the library chooses well; they are not measurements.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

Protocol = Literal["ll", "ll128", "simple"]
Generation = Literal["volta", "ampere", "hopper", "blackwell"]

PROTOCOLS: tuple[Protocol, ...] = ("ll", "ll128", "simple")
MICROSECOND: Seconds = parse_quantity("1 us", "s")
_RATE: BytesPerSecond = parse_quantity("1 GB/s", "B/s")


class Latencies(NamedTuple):
    """What the steps of an algorithm wait under one protocol.

    Fields:
        base: whatever the steps [s].
        nvlink, pcie: a step inside a node [s].
        network: a step between nodes [s].
    """

    base: Seconds
    nvlink: Seconds
    pcie: Seconds
    network: Seconds


def _latencies(*microseconds: tuple[float, ...]) -> dict[Protocol, Latencies]:
    return {
        protocol: Latencies(*(MICROSECOND * value for value in values))
        for protocol, values in zip(PROTOCOLS, microseconds, strict=True)
    }


RING = _latencies((6.6, 0.6, 1.0, 2.7), (14, 1.9, 2.5, 4), (8.4, 3.4, 5.7, 14))
TREE = _latencies((6.8, 0.6, 1.0, 5.0), (14, 1.25, 1.9, 8.5), (8.4, 4, 4, 14))
NVLS: Seconds = 25 * MICROSECOND
NVLS_NETWORK: Seconds = 20.9 * MICROSECOND  # of a step of an NVLS tree between nodes
PAT: Seconds = 8 * MICROSECOND
PAT_STEP: Seconds = 4 * MICROSECOND
PAT_RANK: Seconds = 2.8 * MICROSECOND
PAT_HIDDEN: Ratio = 3.5  # a network's latency, over what a step of PAT waits of it
POSTING: Seconds = MICROSECOND  # a message to the network, by a host of Intel's
POSTED: dict[Protocol, Count] = {"ll": 1, "ll128": 1, "simple": 3}  # messages a step
PIECE: Bytes = parse_quantity("4 MiB", "B") / 8  # that a channel sends on at once
RING_WAITS: dict[Generation, Ratio] = {"volta": 1.9}  # large rings between nodes
RING_WAITS |= dict.fromkeys(("ampere", "hopper", "blackwell"), 1.4)


class Caps(NamedTuple):
    """The most that a protocol carries, for 1, 2 and more nodes.

    Fields:
        ll: inside one node, over all channels [B/s].
        ring_ll128, tree, tree_ll128, nvls_tree: over one channel [B/s].
        nvls: share of a channel's rate that switches which add give [1].
    """

    ll: BytesPerSecond
    ring_ll128: BytesPerSecond
    tree: tuple[BytesPerSecond, ...]
    tree_ll128: tuple[BytesPerSecond, ...]
    nvls_tree: tuple[BytesPerSecond, ...]
    nvls: Ratio


def _each(*rates: float) -> tuple[BytesPerSecond, ...]:
    return tuple(_RATE * rate for rate in rates)


CAPS: dict[Generation, Caps] = {
    "volta": Caps(39 * _RATE, 20 * _RATE, _each(26.5, 18.5, 10), _each(20, 20, 20), (), 0),
    "ampere": Caps(87.7 * _RATE, 20 * _RATE, _each(24, 23.6, 17.8), _each(20, 20, 20), (), 0),
    "hopper": Caps(
        141 * _RATE,
        36.7 * _RATE,
        _each(38.7, 41.4, 36),
        _each(36.7, 36.7, 29),
        _each(0, 57.7, 45.5),
        0.85,
    ),
    "blackwell": Caps(
        282 * _RATE, 40 * _RATE, _each(70, 42.8, 24), _each(55.6, 31.67, 20), _each(0, 96, 80), 0.74
    ),
}
LL_BETWEEN: tuple[BytesPerSecond, ...] = _each(39, 20.4)  # 2 and more nodes
LL_BETWEEN_AMD: tuple[BytesPerSecond, ...] = _each(22.5, 19)  # hosts of AMD

# Share of a tree's rate at 64 B, 128 B and so on. NCCL looks the last one up for trees
# of switches only; beyond the table a tree has all of its rate.
TREE_SHARES: dict[Protocol, tuple[Ratio, ...]] = {
    "ll": (
        *(1, 1, 1, 1, 0.9, 0.8, 0.7, 0.7, 0.7, 0.7, 0.6, 0.5),
        *(0.4, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1, 1, 1, 1, 1),
    ),
    "ll128": (
        *(1, 1, 1, 1, 1, 0.9, 0.8, 0.8, 0.8, 0.7, 0.6, 0.6),
        *(0.6, 0.6, 0.6, 0.6, 0.8, 0.9, 0.9, 0.9, 0.9, 1, 1, 1),
    ),
    "simple": (
        *(0.9, 0.9, 0.9, 0.9, 0.9, 0.9, 0.9, 0.8, 0.7, 0.6, 0.6, 0.5),
        *(0.5, 0.5, 0.5, 0.6, 0.7, 0.8, 0.7, 0.7, 0.8, 0.9, 0.9, 0.9),
    ),
}


class Domain(NamedTuple):
    """The channels of the GPUs that share an NVSwitch.

    Fields:
        channels: of rings and trees [1].
        adding, inside, between: channels of switches that add, and the rate of each
            inside the domain and beyond [1, B/s, B/s].
        fewest: ranks for which switches add [1].
    """

    channels: Count
    adding: Count
    inside: BytesPerSecond
    between: BytesPerSecond
    fewest: Count


# Found by running NCCL's search on such nodes (src/graph/search.cc). From how many
# ranks on switches add: stas00/ml-engineering, network/README.md, SHARP tables.
DOMAINS: dict[Generation, Domain] = {
    "volta": Domain(12, 0, 0, 0, 0),
    "ampere": Domain(12, 0, 0, 0, 0),
    "hopper": Domain(12, 8, 40 * _RATE, 60 * _RATE, 5),
    "blackwell": Domain(16, 8, 80 * _RATE, 90 * _RATE, 6),
}
RACK = Domain(16, 32, 20 * _RATE, 40 * _RATE, 6)  # GB200 NVL72: more than 8 GPUs
LARGEST_BOARD: Count = 8
"""GPUs of one host; a domain of more is a rack."""
MOST_GATHERED: Count = 32
"""Ranks whose all-gathers and reduce-scatters switches help with."""
NEVER: Seconds = float("inf")
