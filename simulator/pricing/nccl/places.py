"""What NCCL would know of a group in a plan's cluster.

Limits: hosts of A100 are taken to have AMD's processors, all others Intel's. What RCCL
chooses is its own (`rccl.py`); the times are those of NCCL on A100.
"""

from __future__ import annotations

from rehearsal.simulator.cost_models.formulas.elementwise import maximum, minimum
from rehearsal.simulator.pricing.link_fits import REMOTE, cable_share
from rehearsal.simulator.pricing.nccl.constants import POSTED, POSTING, Generation
from rehearsal.simulator.pricing.nccl.rccl import AMD
from rehearsal.simulator.pricing.nccl.search import NETWORK, USUAL_WAITS, Place
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.topologies.units import BytesPerSecond, Count, Ratio, Seconds, parse_quantity

_GENERATIONS: dict[str, Generation] = {
    "volta": "volta",
    **dict.fromkeys(("ampere", "ada", *AMD), "ampere"),
    "hopper": "hopper",
    "blackwell": "blackwell",
}

# Latencies through a host's memory, over what NCCL expects: 8 KiB among eight RTX 4090
# (nccl-tests-host-memory, a row fitted on).
_HOST_WAITS: Ratio = 2.1
_USUAL_LATENCY: Seconds = parse_quantity("5 us", "s")


def nccl_generation(cluster: Cluster) -> Generation | None:
    """Column of NCCL's constants; None where another library runs.

    That is on devices that it had none for, and on those that send each other TCP
    within a node, where NCCL would take shared memory.
    """
    if cluster.fabric.kind == "tcp" or cluster.backend:
        return None
    return _GENERATIONS.get(cluster.device.architecture)


def has_amd_hosts(cluster: Cluster) -> bool:
    """Whether a cluster's hosts are taken to have AMD's processors."""
    generation = nccl_generation(cluster)
    return generation == "ampere" and cluster.fabric.kind == "nvlink"


def posting_time(cluster: Cluster) -> Seconds:
    """Least time of a step inside a node, in a ring that leaves nodes [s].

    A host has messages to post for every step of the ring, and AMD's take twice as long
    as Intel's.

    Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc, `getNetOverhead`.
    """
    if nccl_generation(cluster) is None or cluster.network.kind not in REMOTE:
        return 0.0
    return POSTED["simple"] * POSTING * (1 + has_amd_hosts(cluster))


def place_of(
    cluster: Cluster, num_ranks: Count, num_nodes: Count, adapters: Count, carried: BytesPerSecond
) -> Place | None:
    """Place of a group; None where another library runs.

    In the place of one that stays in a node, nothing is said of the network.

    Args:
        cluster: devices and links.
        num_ranks: of the group [1].
        num_nodes: that have them [1].
        adapters: of a node that are the group's [1].
        carried: what these carry of long messages [B/s].
    """
    generation = nccl_generation(cluster)
    if generation is None:
        return None
    place = Place(
        generation=generation,
        num_ranks=maximum(num_ranks, 2),  # one rank by itself sends nothing
        num_nodes=num_nodes,
        fabric=cable_share(cluster.fabric, num_ranks) * cluster.fabric.bandwidth,
        network=float("inf"),
        adapters=1.0,
        has_nvlink=cluster.fabric.kind == "nvlink",
        has_direct=cluster.network.kind != "tcp",
        has_sums=cluster.fabric.has_sums,
        waits=_HOST_WAITS if cluster.fabric.kind == "host-memory" else USUAL_WAITS,
        rccl=AMD.get(cluster.device.architecture),
        is_amd=has_amd_hosts(cluster),
    )
    if num_nodes == 1:
        return place
    rated, slower, moved = _between(cluster.network, adapters, carried)
    return place._replace(
        network=rated,
        adapters=adapters,
        slower=slower,
        moved=moved,
        plugin_latency=cluster.network.plugin_latency,
        long_latency=cluster.network.long_latency,
        has_order=cluster.network.has_order,
    )


def _between(
    network: Link, adapters: Count, carried: BytesPerSecond
) -> tuple[BytesPerSecond, Ratio, Seconds]:
    """Rate, slowness and longer steps of a group's adapters, as `Place` has them.

    NCCL's latencies are those of adapters that read and write memory by themselves,
    within a few microseconds.
    """
    usual = 0.0 if network.kind == "tcp" else _USUAL_LATENCY
    slow = maximum(network.latency - network.moved - usual, 0.0)
    sheet = network.rated or network.bandwidth
    rated = minimum(adapters * sheet, network.copy_rate)
    slower = 1.0
    if network.bandwidth < float("inf"):
        slower = maximum(NETWORK * rated / carried, 1)
    return rated, slower, network.moved + slow
