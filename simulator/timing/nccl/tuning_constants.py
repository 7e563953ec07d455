"""The constants of NCCL's tuning model: step latencies and bandwidth limits.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc and src/graph/topo.h. NVIDIA tuned them
to make good selections; they are not measurements.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from rehearsal.simulator.timing.connection_and_host_limits import NCCL_DEFAULT_WINDOW, NCCL_SLOTS
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, parse_quantity

Protocol = Literal["ll", "ll128", "simple"]
Generation = Literal["volta", "ampere", "hopper", "blackwell"]

PROTOCOLS: tuple[Protocol, ...] = ("ll", "ll128", "simple")
MICROSECOND: Seconds = parse_quantity("1 us", "s")
_GB_PER_S: BytesPerSecond = parse_quantity("1 GB/s", "B/s")


class TunerLatencies(NamedTuple):
    """The latencies that NCCL's tuner assumes for one algorithm and protocol.

    Fields:
        base: Fixed latency per collective.
        nvlink, pcie: Latency of an intra-node step.
        network: Latency of an inter-node step.
    """

    base: Seconds
    nvlink: Seconds
    pcie: Seconds
    network: Seconds


def _latencies_by_protocol(*microseconds: tuple[float, ...]) -> dict[Protocol, TunerLatencies]:
    return {
        protocol: TunerLatencies(*(MICROSECOND * value for value in values))
        for protocol, values in zip(PROTOCOLS, microseconds, strict=True)
    }


RING_LATENCIES = _latencies_by_protocol(
    (6.6, 0.6, 1.0, 2.7), (14, 1.9, 2.5, 4), (8.4, 3.4, 5.7, 14)
)
TREE_LATENCIES = _latencies_by_protocol((6.8, 0.6, 1.0, 5.0), (14, 1.25, 1.9, 8.5), (8.4, 4, 4, 14))
NVLS_LATENCY: Seconds = 25 * MICROSECOND
NVLS_NETWORK_LATENCY: Seconds = 20.9 * MICROSECOND  # per inter-node step of an NVLS tree
PAT_BASE_LATENCY: Seconds = 8 * MICROSECOND
PAT_STEP_LATENCY: Seconds = 4 * MICROSECOND
PAT_RANK_LATENCY: Seconds = 2.8 * MICROSECOND
PAT_LATENCY_DIVISOR: Ratio = 3.5  # a PAT step pays the network latency divided by this
NET_OVERHEAD: Seconds = MICROSECOND  # for an Intel host to post one network message
AMD_NET_OVERHEAD: Seconds = 2 * MICROSECOND
NET_MESSAGES_PER_STEP: dict[Protocol, Count] = {"ll": 1, "ll128": 1, "simple": 3}
CHUNK_BYTES: Bytes = NCCL_DEFAULT_WINDOW / NCCL_SLOTS  # forwarded at once per channel
RING_PLATEAU_FACTORS: dict[Generation, Ratio] = {"volta": 1.9}  # large multi-node rings
RING_PLATEAU_FACTORS |= dict.fromkeys(("ampere", "hopper", "blackwell"), 1.4)


class MaxBandwidths(NamedTuple):
    """The bandwidth limits of one GPU generation; tuples are for 1, 2 and more nodes.

    Fields:
        ll: Limit within one node, over all channels.
        ring_ll128, tree, tree_ll128, nvls_tree: Limits per channel.
        nvls_efficiency: Fraction of a channel's bandwidth that NVLS achieves.
    """

    ll: BytesPerSecond
    ring_ll128: BytesPerSecond
    tree: tuple[BytesPerSecond, ...]
    tree_ll128: tuple[BytesPerSecond, ...]
    nvls_tree: tuple[BytesPerSecond, ...]
    nvls_efficiency: Ratio


def _from_gb_per_s(*rates: float) -> tuple[BytesPerSecond, ...]:
    return tuple(_GB_PER_S * rate for rate in rates)


MAX_BANDWIDTHS: dict[Generation, MaxBandwidths] = {
    "volta": MaxBandwidths(
        39 * _GB_PER_S,
        20 * _GB_PER_S,
        _from_gb_per_s(26.5, 18.5, 10),
        _from_gb_per_s(20, 20, 20),
        (),
        0,
    ),
    "ampere": MaxBandwidths(
        87.7 * _GB_PER_S,
        20 * _GB_PER_S,
        _from_gb_per_s(24, 23.6, 17.8),
        _from_gb_per_s(20, 20, 20),
        (),
        0,
    ),
    "hopper": MaxBandwidths(
        141 * _GB_PER_S,
        36.7 * _GB_PER_S,
        _from_gb_per_s(38.7, 41.4, 36),
        _from_gb_per_s(36.7, 36.7, 29),
        _from_gb_per_s(0, 57.7, 45.5),
        0.85,
    ),
    "blackwell": MaxBandwidths(
        282 * _GB_PER_S,
        40 * _GB_PER_S,
        _from_gb_per_s(70, 42.8, 24),
        _from_gb_per_s(55.6, 31.67, 20),
        _from_gb_per_s(0, 96, 80),
        0.74,
    ),
}
LL_INTER_NODE_MAX_BW: tuple[BytesPerSecond, ...] = _from_gb_per_s(39, 20.4)  # 2 and more nodes
LL_INTER_NODE_MAX_BW_AMD: tuple[BytesPerSecond, ...] = _from_gb_per_s(22.5, 19)  # AMD hosts

# Fraction of a tree's bandwidth at 64 B, 128 B and so on, and 1 beyond the table. NCCL uses the
# last entry only for NVLS trees.
TREE_CORRECTION_FACTORS: dict[Protocol, tuple[Ratio, ...]] = {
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


class NvlinkDomain(NamedTuple):
    """The NCCL channel counts and bandwidths of the GPUs that share an NVSwitch.

    Fields:
        num_channels: Ring and tree channels.
        nvls_intra_bw, nvls_inter_bw: Bandwidth of one NVLS channel in the domain and beyond it.
    """

    num_channels: Count
    num_nvls_channels: Count
    nvls_intra_bw: BytesPerSecond
    nvls_inter_bw: BytesPerSecond
    min_nvls_ranks: Count


# Obtained by running NCCL's graph search on such nodes (src/graph/search.cc). The minimum ranks for
# NVLS are from stas00/ml-engineering, network/README.md, SHARP tables.
NVLINK_DOMAINS: dict[Generation, NvlinkDomain] = {
    "volta": NvlinkDomain(12, 0, 0, 0, 0),
    "ampere": NvlinkDomain(12, 0, 0, 0, 0),
    "hopper": NvlinkDomain(12, 8, 40 * _GB_PER_S, 60 * _GB_PER_S, 5),
    "blackwell": NvlinkDomain(16, 8, 80 * _GB_PER_S, 90 * _GB_PER_S, 6),
}
NVL72_DOMAIN = NvlinkDomain(16, 32, 20 * _GB_PER_S, 40 * _GB_PER_S, 6)  # GB200 NVL72
MAX_GPUS_PER_BOARD: Count = 8  # a larger NVLink domain is a rack
MAX_NVLS_GATHER_RANKS: Count = 32  # larger all-gathers and reduce-scatters do not use NVLS
INFINITY: Seconds = float("inf")
