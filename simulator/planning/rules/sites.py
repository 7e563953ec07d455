"""Validate the parallel axis that crosses the sites of a cluster."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.nvlink_domains import nodes_per_domain
from rehearsal.simulator.planning.network.sites import (
    count_shares,
    count_sites,
    find_period,
    list_site_nodes,
)
from rehearsal.simulator.planning.rules.cluster import check_cluster, check_sites
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection

_COUNT_KEY = "cluster.sites.count"
_AXIS_KEY = "parallelism.site_axis"


def check_site_axis(
    parallelism: ParallelismSection,
    cluster: ClusterSection,
    synchronization: SynchronizationSection,
    dp_size: int,
) -> Iterator[PlanIssue]:
    """Check that the crossing axis divides among the sites, if the cluster itself is valid."""
    num_shares = count_shares(cluster)
    axis = parallelism.site_axis
    if num_shares == 1 or any(check_cluster(cluster)) or any(check_sites(cluster)):
        return
    if synchronization.spec.has_independent_workers:
        yield from _check_workers(synchronization, axis, cluster, dp_size)
        return
    if axis is None:
        return
    name, size = ("DP", dp_size) if axis == "data" else ("PP", parallelism.pipeline)
    related_keys = (_COUNT_KEY, f"parallelism.{axis}")
    if size % num_shares:
        problem = f"{name} size {size} cannot be split {_describe_split(cluster)}"
        hint = f"use a {name} size that is a multiple of {num_shares}, or remove site_axis"
        yield PlanIssue(_AXIS_KEY, problem, hint, related_keys=related_keys)
        return

    # Sites take turns in blocks of consecutive ranks, and no node or NVLink domain can span two.
    block_size = find_period(parallelism, cluster.num_devices) // num_shares
    domain_nodes = nodes_per_domain(cluster)
    if block_size % (domain_size := domain_nodes * cluster.gpus_per_node):
        split_part = "stage"
        other_order = "tensor-pipeline-data"
        if axis == "pipeline":
            split_part = "replica"
            other_order = "tensor-data-pipeline"
        unit = "node" if domain_nodes == 1 else "NVLink domain"
        problem = (
            f"the sites would hold a {split_part} in parts of {block_size} GPUs, which is not a"
            f" multiple of the {domain_size} GPUs of one {unit}"
        )
        hint = f'set order = "{other_order}", or use more nodes'
        yield PlanIssue(_AXIS_KEY, problem, hint, related_keys=(*related_keys, "parallelism.order"))


def _describe_split(cluster: ClusterSection) -> str:
    if count_shares(cluster) == (num_sites := count_sites(cluster)):
        return f"equally over {num_sites} sites"
    return f"in proportion to sites of {list(list_site_nodes(cluster))} nodes"


def _check_workers(
    synchronization: SynchronizationSection, axis: str | None, cluster: ClusterSection, dp_size: int
) -> Iterator[PlanIssue]:
    """Check that every worker of an asynchronous or local-update scheme is at one site."""
    if axis == "pipeline":
        problem = f"with the {synchronization.scheme} scheme, only workers can cross sites"
        related_keys = ("synchronization.scheme",)
        yield PlanIssue(_AXIS_KEY, problem, 'use "data"', related_keys=related_keys)
    if (num_workers := synchronization.workers or dp_size) % (num_shares := count_shares(cluster)):
        problem = f"{num_workers} cannot be split {_describe_split(cluster)}"
        hint = f"use a multiple of {num_shares}, such as workers = {num_shares}"
        yield PlanIssue("synchronization.workers", problem, hint, related_keys=(_COUNT_KEY,))
    if synchronization.bandwidth is not None:
        problem = "cannot be combined with [cluster.sites], which sets the rate between sites"
        related_keys = ("cluster.sites.bandwidth",)
        yield PlanIssue(
            "synchronization.bandwidth", problem, "remove it", related_keys=related_keys
        )
