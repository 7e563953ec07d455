"""How many channels NCCL gives a collective between nodes. Each is a connection of its own.

Source: NVIDIA/nccl v2.30.7 (5067397c). The search finds a ring for each NIC of the group, and
`graph/connect.cc` duplicates each. Fast rings are doubled once more: by `ncclTopoDupChannels` in
`graph/search.cc`, or else by `graph/connect.cc` while there are fewer than 16 channels.

Limits: with eight NICs of 400 Gbit/s, GPUs before Hopper have twice as many as counted here.
"""

from __future__ import annotations

from math import ceil

from rehearsal.simulator.primitives.mesh import GroupLayout
from rehearsal.topologies.hardware import Cluster, Link
from rehearsal.units import Count, parse_quantity

CHANNELS_PER_NIC = 2
"""The fewest connections of a collective per NIC (NVIDIA/nccl#438)."""

_MAX_UNDOUBLED_RATE = parse_quantity("25 GB/s", "B/s")
_MAX_DOUBLED_NICS = 7


def count_channels(link: Link, num_nics: Count) -> Count:
    """Return the channels of a collective that leaves each node through `num_nics` NICs."""
    num_channels = CHANNELS_PER_NIC * num_nics
    is_fast = link.bandwidth > _MAX_UNDOUBLED_RATE and not link.uses_sockets
    if is_fast and num_nics <= _MAX_DOUBLED_NICS:
        num_channels *= 2
    return num_channels


def count_group_gpus(cluster: Cluster, layout: GroupLayout) -> Count:
    """Return the GPUs that a process group has on one node."""
    return min(layout.ranks, max(cluster.gpus_per_node // layout.stride, 1))


def count_group_nics(cluster: Cluster, group_gpus: Count) -> int:
    """Return the NICs of a node that a process group with that many of its GPUs uses."""
    return ceil(cluster.nics_per_node * group_gpus / cluster.gpus_per_node)
