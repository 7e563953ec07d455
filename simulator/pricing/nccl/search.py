"""What NCCL's search for channels finds in a cluster, by closed form.

The library tries paths through a description of the node and keeps the widest. On nodes
of today's kinds, where the search was run, this is its result; on others it is near.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/search.cc and src/graph/topo.h, run on
descriptions of HGX nodes of A100, H100 and B200 and of racks of GB200.

Limits: equal nodes, whose adapters are as near to one GPU as to another.
"""

from __future__ import annotations

from math import floor
from typing import NamedTuple

from rehearsal.simulator.pricing.nccl.constants import (
    DOMAINS,
    LARGEST_BOARD,
    NEVER,
    RACK,
    Generation,
)
from rehearsal.simulator.pricing.nccl.model import Channels, Communicator, Estimate
from rehearsal.simulator.pricing.nccl.rccl import Architecture
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_FABRIC: Ratio = 0.8  # of a data sheet's rate, that NCCL reckons with
_SLOT: Ratio = 0.37  # of PCIe, for a tree: what goes up and down it shares slots
NETWORK: Ratio = 0.96
_MOST_EXECUTED: Count = 32
USUAL_WAITS: Ratio = 1.4  # latencies, over what NCCL expects


class Place(NamedTuple):
    """Where a group is, as NCCL sees it.

    Fields:
        generation: of the GPUs.
        num_ranks, num_nodes: of the group; a node is an NVLink domain [1].
        fabric: rate of a GPU inside its node, by the data sheet [B/s].
        network: rate of the adapters of a node that are the group's [B/s].
        adapters: of a node that are the group's [1].
        slower: what those adapters say that they carry, over what they do [1].
        moved: by how much a step between nodes is longer than usual [s].
        has_nvlink: whether the fabric is NVLink.
        has_direct: whether adapters read and write the memory of GPUs.
        is_amd: whether the hosts' processors are AMD's.
        rccl: architecture of devices whose library is RCCL.
        has_sums: whether switches inside nodes may add.
        plugin_latency: that a network's plug-in says it has; 0 without one [s].
        long_latency: of long messages between nodes; 0 where none was measured [s].
        has_order: whether bytes arrive in order between nodes.
        waits: latencies over what NCCL expects [1].
    """

    generation: Generation
    num_ranks: Count
    num_nodes: Count
    fabric: BytesPerSecond
    network: BytesPerSecond
    adapters: Count
    slower: Ratio = 1.0
    moved: Seconds = 0.0
    has_nvlink: bool = True
    has_direct: bool = True
    is_amd: bool = False
    rccl: Architecture | None = None
    has_sums: bool = True
    plugin_latency: Seconds = 0.0
    long_latency: Seconds = 0.0
    has_order: bool = True
    waits: Ratio = USUAL_WAITS


def lasting(estimate: Estimate, size: Bytes, place: Place) -> Seconds:
    """Return how long a collective takes on links to which nobody fitted it.

    T = 1.4 λ + S / (f B) · nominal / achieved NIC bandwidth + plug-in overhead

    Args:
        estimate: what NCCL expects.
        size: S [B].
        place: of the group.

    Source: an 8 B ring collective on 2 x 8 A100 takes 93 us, where NCCL's tuner
        expects 68 us (NVIDIA/nccl, issue 812).
    """
    sending = estimate.sending(size) * (place.slower if place.num_nodes > 1 else 1)
    longer = estimate.crossings * place.moved
    if place.long_latency and estimate.protocol != "ll":  # whose messages are short
        longer = max(longer, estimate.crossings * place.long_latency)
    if place.plugin_latency and estimate.protocol == "simple":
        longer = max(longer, estimate.plugged)
    waits = place.waits * (estimate.latency - estimate.plugged) + longer
    return max(waits, 0) + sending if estimate.is_open else NEVER


def communicator(place: Place) -> Communicator:
    """Return the channels of a group."""
    domain = DOMAINS[place.generation]
    per_node = place.num_ranks / place.num_nodes
    is_spread = place.num_nodes > 1
    fabric, network = _FABRIC * place.fabric, NETWORK * place.network
    # On boards whose switches add, each GPU has an adapter on a PCIe switch of its own.
    # A ring through a node leaves it by another GPU, one hop before it would close.
    through = fabric * per_node / max(per_node - 1, 1)
    is_narrow = is_spread and network < through
    adapters = max(1, floor(place.adapters))
    count = adapters if is_narrow else domain.channels
    between = min(through, network) / count
    ring = between if is_spread else fabric / count
    # The chains of a tree carry what goes up and what comes down.
    widest = max(fabric / count, between)
    if not place.has_nvlink:
        widest = _SLOT * place.fabric / count
    tree = min(2 * between, widest) if is_spread else ring
    is_rack = place.num_ranks / place.num_nodes > LARGEST_BOARD
    return Communicator(
        generation=place.generation,
        num_ranks=place.num_ranks,
        num_nodes=place.num_nodes,
        has_nvlink=place.has_nvlink,
        has_direct=place.has_direct and place.has_order,
        has_own_adapters=(place.adapters >= per_node) * (domain.adding > 0),
        is_amd=place.is_amd,
        ring=Channels(count, ring, ring),
        tree=Channels(count, tree, min(tree, ring)),
        adding=_adding(place, network, is_rack) if place.has_nvlink else None,
        executed=min(2 * count, _MOST_EXECUTED),
        plugin_latency=place.plugin_latency,
    )


def _adding(place: Place, network: BytesPerSecond, is_rack: Count) -> Channels | None:
    """Return the channels of switches that add; None where they cannot."""
    board = DOMAINS[place.generation]
    if not board.adding:
        return None
    count, inside, between = (
        (getattr(RACK, name) if is_rack else getattr(board, name))
        for name in ("adding", "inside", "between")
    )
    reached = min(between, network / count) if place.num_nodes > 1 else between
    return Channels(count, min(inside, reached), reached)
