"""How the communication library connects two nodes: by how many flows, and over which NICs.

Source: NVIDIA/nccl v2.30.7 (5067397c). `graph/connect.cc` duplicates the channels that the search
found, and `transport/net_ib/connect.cc` opens the queue pairs of each. `ncclTopoGetNetDev` in
`graph/search.cc` has the conditions of PXN. ROCm/rccl (0cbce2a7) disables PXN in `graph/paths.cc`.

Limits: every kind of message has a ring's flows. NCCL may open more channels on fast NICs, and for
an all-to-all, which then collide less than predicted.
"""

from __future__ import annotations

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.network.topology_defaults import count_host_nics
from rehearsal.simulator.planning.tables.cluster import ClusterSection, NetworkSection
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster

_CHANNELS_PER_NIC = 2


def count_hashed_flows(cluster: ClusterSection, network: NetworkSection) -> int:
    """Return the flows between two hosts of the graph that ECMP hashes separately."""
    if network.multipath != "hashed":
        return 1
    hardware = build_cluster(cluster)
    num_flows = count_host_nics(cluster, network)
    if not (hardware.device.is_cpu or hardware.backend):  # Gloo and MPI have no channels
        num_flows *= _CHANNELS_PER_NIC
    if hardware.network.kind in RDMA_KINDS:
        num_flows *= network.queue_pairs or 1
    elif hardware.network.uses_sockets:
        num_flows *= network.sockets or 1
    return num_flows


def without_hashing(cluster: ClusterSection) -> ClusterSection:
    """Return the cluster as a scheduler sees it, which cannot know where flows will collide."""
    network = cluster.network
    if network is None or network.multipath != "hashed":
        return cluster
    return cluster.with_derived(network=network.with_derived(multipath="split"))


def has_pxn(cluster: Cluster) -> bool:
    """Return whether a GPU can send through another's NIC, by NVLink and GPUDirect RDMA."""
    if cluster.backend:
        return False
    return cluster.fabric.kind == "nvlink" and cluster.network.kind in RDMA_KINDS
