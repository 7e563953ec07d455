"""What parameter servers ask of a plan, and what of them is not built yet."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.rules.cluster import name_fault
from rehearsal.simulator.planning.rules.network import num_network_nodes
from rehearsal.simulator.planning.tables.index import (
    ClusterSection,
    ParallelismSection,
    StageTimesSection,
    SynchronizationSection,
)
from rehearsal.topologies.catalogue import device

_SCHEME = "synchronization.scheme"
_HOST = "synchronization.server_device"
_PROCESSOR = 'set it to a CPU, such as "xeon-e5-2670"'
_PROBLEM = "parameter servers are not supported with {}"


def server_faults(
    synchronization: SynchronizationSection,
    parallelism: ParallelismSection | None,
    cluster: ClusterSection | None,
    stage_times: StageTimesSection | None,
) -> Iterator[Fault]:
    """Faults where keys do not go with parameter servers, or only with them."""
    if not synchronization.spec.has_servers:
        return
    if synchronization.server_device is not None:
        yield from _device_faults(synchronization, synchronization.server_device)
    elif synchronization.spec.servers_multiply:
        problem = "is required, because project-adam runs GEMMs on its parameter servers"
        yield Fault(_HOST, problem, _PROCESSOR, involves=(_SCHEME,))
    if cluster:
        yield from _places(synchronization, cluster)
    if not synchronization.spec.pushes_in_step:
        return
    problem = _PROBLEM
    mesh = parallelism
    if mesh and mesh.expert > 1:
        text, keys = problem.format("expert parallelism"), ("parallelism.expert",)
        yield Fault(_SCHEME, text, "set expert = 1", involves=keys)
    if mesh and mesh.layers:
        text, keys = problem.format("per-layer overrides"), ("parallelism.layers",)
        yield Fault(_SCHEME, text, "remove [[parallelism.layers]]", involves=keys)
    if mesh and mesh.zero:
        text, keys = problem.format("ZeRO/FSDP sharding"), ("parallelism.zero",)
        yield Fault(_SCHEME, text, "set zero = 0", involves=keys)
    if stage_times:
        text = problem.format("[stage_times]")
        yield Fault(_SCHEME, text, "use [device_step] instead", involves=("stage_times",))


def _device_faults(synchronization: SynchronizationSection, name: str) -> Iterator[Fault]:
    """Faults in what the hosts of dedicated servers are."""
    if not synchronization.dedicated_servers:
        problem = "applies only to dedicated parameter servers, but these run on the training nodes"
        remedy = "set dedicated_servers = true, or remove server_device"
        dedicated = ("synchronization.dedicated_servers",)
        yield Fault(_HOST, problem, remedy, involves=dedicated)
    unknown = list(name_fault(_HOST, "device", name))
    yield from unknown
    multiplies = synchronization.spec.servers_multiply
    if multiplies and not unknown and "fp32" not in device(name).peak:
        problem = f"the parameter servers run fp32 GEMMs, but {name} has no fp32 peak FLOP/s"
        yield Fault(_HOST, problem, _PROCESSOR, involves=(_SCHEME,))


def host_faults(
    synchronization: SynchronizationSection, cluster: ClusterSection
) -> Iterator[Fault]:
    """Faults where a valid graph has no hosts for dedicated servers."""
    keys, network = synchronization, cluster.network
    if not keys.spec.has_servers or not keys.dedicated_servers:
        return
    is_graph = network and network.topology != "switch" and cluster.nodes > 1
    if not is_graph and cluster.has_graph and cluster.nodes > 1 and keys.spec.pushes_in_step:
        problem = "with a graph inside the nodes, servers need hosts on a network graph"
        remedy = 'name one with hosts to spare, such as topology = "leaf-spine"'
        involved = ("cluster.node", "cluster.network.topology")
        yield Fault("synchronization.dedicated_servers", problem, remedy, involves=involved)
    if not is_graph or keys.bandwidth is not None:
        return
    if keys.spec.pushes_in_step and cluster.background:
        problem = "dedicated parameter servers are not supported"
        problem, remedy = f"{problem} with background traffic", "remove it"
        yield Fault("cluster.background", problem, remedy, involves=(_SCHEME,))
        return
    count, spare = keys.servers or cluster.nodes, num_network_nodes(cluster)
    spare -= cluster.nodes
    if count > spare:
        problem = (
            f"{count} dedicated servers need their own hosts, but the topology has only"
            f" {spare} spare"
        )
        remedy = "use a larger topology, or set dedicated_servers = false"
        involved = ("synchronization.servers", "cluster.network.topology")
        yield Fault("synchronization.dedicated_servers", problem, remedy, involves=involved)


def _places(synchronization: SynchronizationSection, cluster: ClusterSection) -> Iterator[Fault]:
    """Faults in where servers are."""
    count = synchronization.servers
    copies, most = synchronization.copies, count or cluster.nodes
    if "copies" in synchronization.spec.keys and copies > most:
        text = f"{copies} copies need as many parameter servers, but there are {most}"
        remedy, servers = f"use at most {most}", ("synchronization.servers",)
        yield Fault("synchronization.copies", text, remedy, involves=servers)
    if synchronization.dedicated_servers or count is None:
        return
    if count > cluster.nodes:
        text = f"{count} parameter servers need one node each, but the cluster has {cluster.nodes}"
        remedy, nodes = f"use at most {cluster.nodes}", ("cluster.nodes",)
        yield Fault("synchronization.servers", text, remedy, involves=nodes)
