"""How the communication library connects two nodes: by how many flows, and over which NICs.

Source: NVIDIA/nccl v2.30.7 (5067397c). `transport/net_ib/connect.cc` opens the queue pairs of each
channel. `ncclTopoGetNetDev` in `graph/search.cc` has the conditions of PXN. ROCm/rccl (0cbce2a7)
disables PXN in `graph/paths.cc`.

Limits: every message of a job has the flows of a ring of its widest group between nodes. Narrower
groups and an all-to-all may have more channels per NIC, and then collide less than predicted.
"""

from __future__ import annotations

from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.network.nccl_channels import (
    count_channels,
    count_group_gpus,
    count_group_nics,
)
from rehearsal.simulator.planning.network.topology_defaults import count_host_nics
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Axis
from rehearsal.topologies.hardware import RDMA_KINDS, Cluster
from rehearsal.units import Count

_COLLECTIVE_AXES: tuple[Axis, ...] = ("tensor", "context", "expert", "data")


def count_widest_group_gpus(cluster: ClusterSection, dims: ParallelDims) -> Count:
    """Return the most GPUs that a job's group between nodes has on one node; 1 for a pipeline."""
    hardware = build_cluster(cluster)
    layouts = map(dims.device_layout, _COLLECTIVE_AXES)
    sizes = ((count_group_gpus(hardware, layout), layout.ranks) for layout in layouts)
    return max((on_node for on_node, total in sizes if on_node < total), default=1)


def count_hashed_flows(
    cluster: ClusterSection, network: NetworkSection, group_gpus: Count | None
) -> int:
    """Return the flows between two hosts of the graph that ECMP hashes separately.

    Args:
        group_gpus: The GPUs of a process group on one node; None for all.
    """
    if network.multipath != "hashed":
        return 1
    hardware = build_cluster(cluster)
    num_flows = count_host_nics(cluster, network)
    if not (hardware.device.is_cpu or hardware.backend):  # Gloo and MPI have no channels
        num_nics = count_group_nics(hardware, group_gpus or hardware.gpus_per_node)
        num_flows *= round(count_channels(hardware.network, num_nics) / num_nics)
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
