"""Validate parameter-server settings and reject unsupported combinations."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.network.sites import count_dedicated_servers, count_sites
from rehearsal.simulator.planning.rules.cluster import check_catalogue_name
from rehearsal.simulator.planning.rules.network import num_network_nodes
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.measured_times import StageTimesSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.profiles.device_file import load_device

_SCHEME_KEY = "synchronization.scheme"
_SERVER_DEVICE_KEY = "synchronization.server_device"
_USE_CPU_HINT = 'set it to a CPU, such as "xeon-e5-2670"'


def check_parameter_servers(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection | None,
    cluster: ClusterSection | None,
    stage_times: StageTimesSection | None,
) -> Iterator[PlanIssue]:
    """Yield errors for invalid or unsupported settings of parameter-server training."""
    if not synchronization.spec.has_servers:
        return
    if synchronization.server_device is not None:
        yield from _check_server_device(synchronization, synchronization.server_device)
    elif synchronization.spec.servers_run_gemms:
        problem = "is required, because project-adam runs GEMMs on its parameter servers"
        yield PlanIssue(_SERVER_DEVICE_KEY, problem, _USE_CPU_HINT, related_keys=(_SCHEME_KEY,))
    if cluster:
        yield from _check_server_count(synchronization, cluster)
    if not synchronization.spec.pushes_in_step:
        return
    if parallelism and parallelism.expert > 1:
        yield _unsupported_feature_issue(
            "expert parallelism", "parallelism.expert", "set expert = 1"
        )
    if parallelism and parallelism.layers:
        hint = "remove [[parallelism.layers]]"
        yield _unsupported_feature_issue("per-layer overrides", "parallelism.layers", hint)
    if parallelism and parallelism.zero:
        yield _unsupported_feature_issue("ZeRO/FSDP sharding", "parallelism.zero", "set zero = 0")
    if stage_times:
        yield _unsupported_feature_issue(
            "[stage_times]", "stage_times", "use [device_step] instead"
        )


def _unsupported_feature_issue(feature: str, key: str, hint: str) -> PlanIssue:
    problem = f"parameter servers are not supported with {feature}"
    return PlanIssue(_SCHEME_KEY, problem, hint, related_keys=(key,))


def _check_server_device(
    synchronization: SynchronizationSection, device_name: str
) -> Iterator[PlanIssue]:
    """Check that `server_device` names a valid device for dedicated parameter servers."""
    if not synchronization.dedicated_servers:
        problem = "applies only to dedicated parameter servers, but these run on the training nodes"
        hint = "set dedicated_servers = true, or remove server_device"
        related_keys = ("synchronization.dedicated_servers",)
        yield PlanIssue(_SERVER_DEVICE_KEY, problem, hint, related_keys=related_keys)
    name_issues = list(check_catalogue_name(_SERVER_DEVICE_KEY, "device", device_name))
    yield from name_issues
    runs_gemms = synchronization.spec.servers_run_gemms
    if runs_gemms and not name_issues and "fp32" not in load_device(device_name).peak:
        problem = f"the parameter servers run fp32 GEMMs, but {device_name} has no fp32 peak FLOP/s"
        yield PlanIssue(_SERVER_DEVICE_KEY, problem, _USE_CPU_HINT, related_keys=(_SCHEME_KEY,))


def check_server_hosts(
    synchronization: SynchronizationSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    """Check that the network topology has spare hosts for dedicated parameter servers."""
    network = cluster.network
    if not synchronization.spec.has_servers or not synchronization.dedicated_servers:
        return
    has_network_graph = network and network.topology != "switch" and cluster.nodes > 1
    has_shared_links = has_network_graph or count_sites(cluster) > 1
    if has_shared_links and synchronization.spec.pushes_in_step and cluster.background:
        problem = "dedicated parameter servers are not supported with background traffic"
        yield PlanIssue("cluster.background", problem, "remove it", related_keys=(_SCHEME_KEY,))
        return
    if network is None or cluster.nodes == 1 or synchronization.bandwidth is not None:
        return
    num_servers = count_dedicated_servers(synchronization, cluster)
    num_spare_hosts = network.spare_hosts * count_sites(cluster)
    if has_network_graph:
        num_spare_hosts = num_network_nodes(cluster) - cluster.nodes
    if num_servers > num_spare_hosts:
        problem = (
            f"{num_servers} dedicated servers need their own hosts, but the topology has only"
            f" {num_spare_hosts} spare"
        )
        key = "synchronization.dedicated_servers"
        hint = f"give it {cluster.nodes + num_servers} hosts, or set dedicated_servers = false"
        related_keys = ("synchronization.servers", "cluster.network.topology")
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def _check_server_count(
    synchronization: SynchronizationSection, cluster: ClusterSection
) -> Iterator[PlanIssue]:
    """Check that there are enough parameter servers for shard copies, and nodes for them."""
    num_servers = synchronization.servers
    num_shard_copies = synchronization.copies
    max_copies = num_servers or cluster.nodes
    if "copies" in synchronization.spec.keys and num_shard_copies > max_copies:
        problem = (
            f"{num_shard_copies} copies need as many parameter servers, but there are {max_copies}"
        )
        hint = f"use at most {max_copies}"
        server_keys = ("synchronization.servers",)
        yield PlanIssue("synchronization.copies", problem, hint, related_keys=server_keys)
    if synchronization.dedicated_servers or num_servers is None:
        return
    if num_servers > cluster.nodes:
        problem = (
            f"{num_servers} parameter servers need one node each, but the cluster has"
            f" {cluster.nodes}"
        )
        hint = f"use at most {cluster.nodes}"
        node_keys = ("cluster.nodes",)
        yield PlanIssue("synchronization.servers", problem, hint, related_keys=node_keys)
