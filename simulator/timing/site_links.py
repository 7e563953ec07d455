"""Closed-form time of messages between sites, for choices that must be quick.

Predictions route these messages on a graph. This estimate ranks the candidates of a search, of the
automatic micro-batch size and of a pipeline schedule.

Limits: different messages do not contend, and pushes to parameter servers are not estimated. If
only some groups of an axis span sites, all are taken to.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import product, starmap
from math import ceil, log2

from rehearsal.simulator.planning.network.sites import Sites
from rehearsal.simulator.primitives.mesh import ParallelDims, find_group
from rehearsal.simulator.primitives.workload import Axis, Message, Pattern
from rehearsal.units import Bytes, BytesPerSecond, Count, Seconds

_DOUBLE_TREES = frozenset({"double-binary-tree", "nvls-tree"})
_TREE_EDGES_PER_LINK = 4

MessageKind = tuple[Pattern, str]
"""A pattern, and a mesh axis or `weight-sync`."""
SiteBytes = dict[tuple[MessageKind, int], Bytes]
"""Bytes by kind of message and by the index of a directed link between two sites."""


def busiest_link_time(site_bytes: SiteBytes, sites: Sites) -> Seconds:
    """Return the time that the busiest link between sites needs for its bytes."""
    bytes_by_link: dict[int, Bytes] = defaultdict(float)
    for (_, link), num_bytes in site_bytes.items():
        bytes_by_link[link] += num_bytes
    return max(bytes_by_link.values(), default=0.0) / sites.bandwidth


def count_spanned_sites(sites: Sites, dims: ParallelDims, axis: Axis, pair: tuple[int, int]) -> int:
    """Return the largest number of sites at which a process group of an axis has ranks."""
    last_stage = int(dims.pipeline) - 1
    stages_by_axis = {
        "pipeline": pair,
        "embedding": (0, last_stage),
        "model": range(last_stage + 1),
    }
    # If any group spans the end of a block, so does that of one of the two devices next to it.
    ends = sites.block_ends[:-1]
    num_spanned = 1
    for stage, index in map(dims.locate_device, (0, *ends, *(end - 1 for end in ends))):
        ranks = find_group(dims.group_layout(axis), index)
        stages = stages_by_axis.get(axis, (stage,))
        devices = starmap(dims.device_index, product(stages, ranks))
        num_spanned = max(num_spanned, len(set(map(sites.site_of, devices))))
        if num_spanned > len(ends):
            break
    return num_spanned


def can_sum_within_sites(pattern: str, ranks_by_site: Iterable[int]) -> bool:
    """Return whether a collective has a form with one level within sites, and one between them."""
    if pattern in {"all-gather", "reduce-scatter"}:  # their shards have owners
        return len(set(ranks_by_site)) == 1
    return pattern == "all-reduce"


def count_serial_crossings(algorithm: str, num_sites: int) -> int:
    """Return how often a pipelined tree or chain crosses between sites on its longest path.

    A binary tree in rank order has its root at the first site, whose only child is at another.

    >>> count_serial_crossings("double-binary-tree", 2), count_serial_crossings("chain", 4)
    (4, 3)
    """
    if algorithm in _DOUBLE_TREES and num_sites > 1:
        return 2 * (ceil(log2(num_sites)) + 1)
    return num_sites - 1


def site_transfer_time(  # noqa: PLR0913 - a message, and where and how it runs
    message: Message,
    sites: Sites,
    dims: ParallelDims,
    *,
    num_ranks: Count,
    num_sites: int,
    algorithm: str,
    peer_rate: BytesPerSecond,
    has_ring_slots: bool = False,
) -> Seconds:
    """Return the time for which a message occupies the links between `num_sites` sites.

    T = crossings in sequence · latency + groups · bytes of one group on a link / bandwidth

    This is the closed form of `engines/network/byte_stream_latency.py`. A block of a ring enters
    each site once per pass. A double binary tree has four edges between neighbouring sites, each
    with half of the buffer, and they keep the link busy while earlier chunks travel.

    Args:
        peer_rate: The limit of the connections between a group's nodes at two sites.
        has_ring_slots: See `CostModel.has_ring_slots`.
    """
    passes = 2 if message.pattern == "all-reduce" else 1
    crossings: Count = passes * min(num_ranks - 1, num_sites)
    buffers = passes * (1 - 1 / num_ranks)
    if message.pattern in {"send", "neighbour-exchange"}:
        crossings = 1
        buffers = 1.0
    elif message.pattern == "all-to-all":
        crossings = 1
        buffers = num_ranks / num_sites**2
    elif algorithm in {*_DOUBLE_TREES, "chain"}:
        crossings = count_serial_crossings(algorithm, num_sites)
        buffers = float(passes)
    elif algorithm == "hierarchical":  # each site sums first, and sends every other its share
        crossings = min(passes, num_sites - 1)
        buffers = passes / num_sites
    elif algorithm != "ring":  # taken to be a ring of the sites
        crossings = passes * (num_sites - 1)
        buffers = passes * (1 - 1 / num_sites)
    num_groups = dims.ranks_per_stage
    if message.axis not in {"pipeline", "embedding"}:
        # The groups of all stages that span the same sites send at about the same time.
        num_groups = num_groups * dims.pipeline / num_ranks * num_sites / len(sites.block_ends)
    bandwidth = min(sites.bandwidth / num_groups, peer_rate)
    time = buffers * message.num_bytes / bandwidth
    if algorithm in _DOUBLE_TREES:
        return max(time + sites.latency, time / _TREE_EDGES_PER_LINK + crossings * sites.latency)
    time += crossings * sites.latency
    if algorithm == "ring" and has_ring_slots:
        return max(time, passes * (num_ranks - 1) * sites.latency)
    return time
