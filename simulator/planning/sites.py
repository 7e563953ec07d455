"""The placement of a job's nodes at several sites (data centres).

Ranks keep their order. Blocks of consecutive ranks go to the sites in turn, and the size of a block
decides which process groups span sites. With one block per site, the outermost axis does.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.parallelism import ParallelismSection
from rehearsal.simulator.planning.tables.synchronization import SynchronizationSection
from rehearsal.topologies.units import BytesPerSecond, Seconds


class Sites(NamedTuple):
    """The sites of a job, and the link between any two of them.

    Fields:
        bandwidth: Per direction, shared by all traffic between two sites.
        latency: One way.
        devices_per_block: Consecutive ranks that are at the same site.
    """

    num_sites: int
    bandwidth: BytesPerSecond
    latency: Seconds
    devices_per_block: int

    def site_of(self, device: int) -> int:
        """Return the site of a global rank.

        >>> [Sites(2, 1.0, 0.0, 2).site_of(rank) for rank in range(8)]
        [0, 0, 1, 1, 0, 0, 1, 1]
        """
        return device // self.devices_per_block % self.num_sites


class PlacedPlan(Protocol):
    """The sections of a plan that decide where its ranks are."""

    @property
    def cluster(self) -> ClusterSection:
        """The nodes and their sites."""

    @property
    def parallelism(self) -> ParallelismSection:
        """The rank order and the axis that crosses sites."""

    @property
    def synchronization(self) -> SynchronizationSection:
        """The scheme, whose workers may be the outermost axis."""


def count_sites(cluster: ClusterSection) -> int:
    """Return the number of sites; 1 without `[cluster.sites]`."""
    return cluster.sites.count if cluster.sites else 1


def one_site(cluster: ClusterSection) -> ClusterSection:
    """Return the part of a cluster that is at one site."""
    if cluster.sites is None:
        return cluster
    return cluster.with_derived(nodes=max(cluster.nodes // cluster.sites.count, 1), sites=None)


def count_devices_per_block(
    cluster: ClusterSection, parallelism: ParallelismSection, *, has_workers: bool
) -> int:
    """Return how many consecutive ranks are at the same site.

    Args:
        has_workers: Whether the replicas are independent workers, which are always outermost.
    """
    num_devices, axis = cluster.num_devices, parallelism.site_axis
    is_pp_before_dp = parallelism.order == "tensor-pipeline-data"
    if axis == "data" and not (is_pp_before_dp or has_workers):
        num_devices //= parallelism.pipeline
    elif axis == "pipeline" and is_pp_before_dp:
        num_devices = parallelism.tensor * parallelism.pipeline
    return max(num_devices // count_sites(cluster), 1)


def locate_sites(plan: PlacedPlan) -> Sites | None:
    """Return the sites of a training plan, or None if it has only one."""
    section = plan.cluster.sites
    if section is None or section.count == 1:
        return None
    has_workers = plan.synchronization.spec.has_independent_workers
    block_size = count_devices_per_block(plan.cluster, plan.parallelism, has_workers=has_workers)
    return Sites(section.count, section.bandwidth, section.latency, block_size)


def count_replicas_per_site(plan: PlacedPlan) -> int | None:
    """Return the DP x CP ranks at each site, if they are split equally over several sites."""
    sites, dims = locate_sites(plan), plan.parallelism.parallel_dims
    if sites is None:
        return None
    num_replicas, stride = map(int, dims.device_layout("data"))
    per_site, remainder = divmod(sites.devices_per_block, stride)
    is_split = per_site and not remainder and per_site < num_replicas
    return per_site if is_split and num_replicas % per_site == 0 else None
