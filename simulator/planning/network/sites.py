"""The placement of a job's nodes at several sites (data centres).

Ranks keep their order. Blocks of consecutive ranks go to the sites in turn, in proportion to the
sites' sizes, and the size of the blocks decides which process groups span sites. With one block per
site, the outermost axis does. Separate RL generators follow the trainer, at sites of their own.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from itertools import accumulate
from math import ceil, gcd
from typing import Any, NamedTuple, Protocol

from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import BytesPerSecond, Seconds


class Sites(NamedTuple):
    """The sites of a job, and the link between any two of them.

    Fields:
        bandwidth: Per direction, shared by all traffic between two sites.
        latency: One way.
        device_ends: For each site, the devices at that site and at all earlier ones.
        num_ranks: The devices that train, which fill the first sites.
        period: Consecutive training ranks among which each of their sites has one block.
    """

    bandwidth: BytesPerSecond
    latency: Seconds
    device_ends: tuple[int, ...]
    num_ranks: int
    period: int

    @property
    def num_sites(self) -> int:
        """The number of sites."""
        return len(self.device_ends)

    @property
    def block_ends(self) -> list[int]:
        """The rank that follows the first block of each site that trains."""
        ends = (end for end in self.device_ends if end <= self.num_ranks)
        return [end * self.period // self.num_ranks for end in ends]

    def site_of(self, device: int) -> int:
        """Return the site of a global rank.

        >>> [Sites(1.0, 0.0, (4, 6, 8), num_ranks=6, period=3).site_of(rank) for rank in range(8)]
        [0, 0, 1, 0, 0, 1, 2, 2]
        """
        if device < self.num_ranks:
            device = device % self.period * self.num_ranks // self.period
        return bisect_right(self.device_ends, device)

    def select_last(self, num_devices: int) -> Sites:
        """Return the sites of the last devices, numbered from 0, such as those of RL generators."""
        first_device = self.device_ends[-1] - num_devices
        ends = tuple(end - first_device for end in self.device_ends if end > first_device)
        return self._replace(device_ends=ends, num_ranks=num_devices, period=num_devices)

    def list_node_sites(self, gpus_per_node: int) -> tuple[int, ...]:
        """Return the site of each node."""
        return tuple(map(self.site_of, range(0, self.device_ends[-1], gpus_per_node)))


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


def list_site_nodes(cluster: ClusterSection) -> tuple[int, ...]:
    """Return the number of nodes at each site."""
    if cluster.sites is None:
        return (cluster.nodes,)
    count = cluster.sites.count
    return cluster.sites.nodes or (max(cluster.nodes // count, 1),) * count


def count_shares(cluster: ClusterSection) -> int:
    """Return the fewest equal parts of a cluster that each lie at one site.

    Whatever is split over the sites, such as stages or workers, must come in a multiple of this.
    Sites of 16 and 8 nodes have three parts.
    """
    site_nodes = list_site_nodes(cluster)
    return sum(site_nodes) // gcd(*site_nodes)


def with_default_workers(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Give DiLoCo and local SGD across sites the fewest workers that each lie at one site.

    `groups`, or a larger `quorum`, shows that the plan means several workers at each site. Local
    SGD with a period of 1 keeps a worker per rank, or it would reduce twice in every step.
    """
    sync = sections.get("synchronization")
    cluster = sections.get("cluster")
    if isinstance(sync, SynchronizationSection) and isinstance(cluster, ClusterSection):
        is_rare = sync.period > 1 or sync.spec.has_outer_step
        is_unset = sync.spec.has_worker_per_site and is_rare and not (sync.workers or sync.groups)
        if is_unset and count_sites(cluster) > 1 and count_shares(cluster) >= sync.quorum:
            return {**sections, "synchronization": sync.with_derived(workers=count_shares(cluster))}
    return dict(sections)


def count_dedicated_servers(sync: SynchronizationSection, cluster: ClusterSection) -> int:
    """Return the number of parameter servers that need hosts of their own."""
    return (sync.servers or cluster.nodes) if sync.dedicated_servers else 0


def with_server_hosts(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Give the network of each site spare hosts for its share of the dedicated servers."""
    sync = sections.get("synchronization")
    cluster = sections.get("cluster")
    if isinstance(sync, SynchronizationSection) and isinstance(cluster, ClusterSection):
        num_spare = ceil(count_dedicated_servers(sync, cluster) / count_sites(cluster))
        if num_spare and cluster.nodes == 1 and not (cluster.network or sync.bandwidth):
            cluster = cluster.with_default_network()  # even one node needs it to reach them
        if num_spare and cluster.network and "spare_hosts" not in cluster.network.model_fields_set:
            network = cluster.network.with_derived(spare_hosts=num_spare)
            return {**sections, "cluster": cluster.with_derived(network=network).with_sized_graph()}
    return dict(sections)


def list_site_clusters(cluster: ClusterSection) -> list[ClusterSection]:
    """Return the cluster whose network each site has.

    Beside larger sites, one of a single node gets a spare host, which any topology needs.
    """
    site_nodes = list_site_nodes(cluster)
    min_nodes = min(max(site_nodes), 2)
    return [cluster.with_derived(nodes=max(nodes, min_nodes), sites=None) for nodes in site_nodes]


def one_site(cluster: ClusterSection) -> ClusterSection:
    """Return the part of a cluster that is at its largest site."""
    if cluster.sites is None:
        return cluster
    return cluster.with_derived(nodes=max(list_site_nodes(cluster)), sites=None)


def find_period(parallelism: ParallelismSection, num_ranks: int) -> int:
    """Return `Sites.period` for a synchronous job of `num_ranks` training ranks."""
    is_pp_before_dp = parallelism.order == "tensor-pipeline-data"
    if parallelism.site_axis == "data" and not is_pp_before_dp:
        return max(num_ranks // parallelism.pipeline, 1)
    if parallelism.site_axis == "pipeline" and is_pp_before_dp:
        return parallelism.tensor * parallelism.pipeline
    return num_ranks


def locate_cluster_sites(cluster: ClusterSection, profile: Profile | None = None) -> Sites | None:
    """Return a cluster's sites with consecutive ranks at each, or None if it has only one.

    Args:
        profile: Corrects the stated bandwidth and latency by what calibration has learned.
    """
    section = cluster.sites
    if section is None or section.count == 1:
        return None
    ends = tuple(nodes * cluster.gpus_per_node for nodes in accumulate(list_site_nodes(cluster)))
    bandwidth = section.bandwidth
    latency = section.latency
    if profile:
        bandwidth /= profile.components.wan
        latency *= profile.components.wan_latency
    return Sites(bandwidth, latency, ends, num_ranks=ends[-1], period=ends[-1])


def locate_sites(plan: PlacedPlan, profile: Profile | None = None) -> Sites | None:
    """Return the sites of a training plan, or None; see `locate_cluster_sites`."""
    if (sites := locate_cluster_sites(plan.cluster, profile)) is None:
        return None
    if plan.synchronization.spec.has_independent_workers:  # which are always outermost
        return sites
    dims = plan.parallelism.parallel_dims
    num_ranks = int(dims.ranks_per_stage * dims.pipeline)
    return sites._replace(num_ranks=num_ranks, period=find_period(plan.parallelism, num_ranks))


def count_replicas_per_site(plan: PlacedPlan) -> int | None:
    """Return the largest equal groups of DP x CP ranks that each lie at one of several sites."""
    sites = locate_sites(plan)
    dims = plan.parallelism.parallel_dims
    if sites is None:
        return None
    num_replicas, stride = map(int, dims.device_layout("data"))
    per_site, remainder = divmod(gcd(*sites.block_ends), stride)
    is_split = per_site and not remainder and per_site < num_replicas
    return per_site if is_split and num_replicas % per_site == 0 else None
