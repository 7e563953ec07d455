"""Validate the intra-node topology, its `topology_file` and the ring order."""

# ruff: noqa: PLC0415 - a plan on a switch loads no graphs

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from inspect import Parameter
from pathlib import Path

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.topology_file import TopologyFile
from rehearsal.simulator.planning.rules.network import issue_from_error
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.topologies import catalogue
from rehearsal.topologies.catalogue import UnknownHardwareError
from rehearsal.topologies.node_files.node_topology import NodeFileError

_SECTION_KEY = "cluster.node"
_TOPOLOGY_KEY = f"{_SECTION_KEY}.topology"
_NETWORK_TOPOLOGY_KEY = "cluster.network.topology"

_TOPOLOGY_FILE_KEY = "cluster.topology_file"
_PCIE_KEYS = {"pcie", "bridge", "socket"}


def check_topology_file(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield the errors in `topology_file` and its conflicts with the plan."""
    if cluster.topology_file is None:
        return
    name = format_value(Path(cluster.topology_file).name)
    try:
        topology_file = cluster.read_topology_file(is_whole=True)
    except UnknownHardwareError:
        return  # reported as an unknown device or link
    except NodeFileError as error:
        problem, _, hint = str(error).partition("; ")
        related_keys = ("cluster.device",)
        yield PlanIssue(_TOPOLOGY_FILE_KEY, f"{name} {problem}", hint, related_keys=related_keys)
        return
    assert topology_file is not None, "a file is named"
    for key, problem in _iter_file_conflicts(cluster, topology_file, name):
        hint = f"remove either {key} or topology_file"
        yield PlanIssue(key, problem, hint, related_keys=(_TOPOLOGY_FILE_KEY,))


def _iter_file_conflicts(
    cluster: ClusterSection, topology_file: TopologyFile, file_name: str
) -> Iterator[tuple[str, str]]:
    """Yield each plan key that contradicts the topology file, with the problem."""
    topology = topology_file.node_topology
    fabric = topology_file.fabric
    num_gpus = topology.num_devices
    num_nics = topology.num_nics
    if cluster.node_size != num_gpus:
        problem = f"is {cluster.node_size}, but {file_name} has {num_gpus} GPUs"
        yield "cluster.gpus_per_node", problem
    network = cluster.network
    if network and num_nics and network.nics_per_node > num_nics:
        problem = f"is {network.nics_per_node}, but {file_name} has {num_nics} NICs"
        yield "cluster.network.nics_per_node", problem
    is_nvlink = catalogue.get_link(fabric).kind == "nvlink" if fabric else False
    # Part of a node derives its fabric from its own GPUs, which may have no NVLink between them.
    is_of_part = cluster.is_partial_node and "fabric" not in cluster.model_fields_set
    if num_gpus > 1 and is_nvlink != topology.has_nvlink and not is_of_part:
        nvlink_text = "connects the GPUs with NVLink" if topology.has_nvlink else "has no NVLink"
        yield "cluster.fabric", f"is {format_value(fabric)}, but {file_name} {nvlink_text}"
    for name in sorted(cluster.node.model_fields_set if cluster.node else ()):
        if name not in _PCIE_KEYS:
            problem = f"conflicts with {file_name}, which already defines the intra-node topology"
            yield f"cluster.node.{name}", problem


def check_node_topology(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield the errors of the intra-node topology; devices and links must be valid."""
    node = cluster.node
    if node is None:
        return
    if cluster.network and cluster.network.topology == "rail-optimized":
        problem = (
            "cannot be combined with a rail-optimized network, which models each node as one switch"
        )
        key = "cluster.topology_file" if cluster.topology_file else _SECTION_KEY
        yield PlanIssue(key, problem, "remove it", related_keys=(_NETWORK_TOPOLOGY_KEY,))
        return
    if cluster.topology_file is not None:
        yield from _check_node_graph(cluster)
        return
    explicit_names = [name for name in type(node).model_fields if getattr(node, name) is not None]
    # A plain switch has nothing to check, and returning here spares the import of NumPy.
    if explicit_names == ["topology"] and node.topology == "switch":
        return
    from rehearsal.topologies.graphs.topology_registry import NODE_FAMILIES, get_node_parameters

    # The keys of a topology are the parameters of its generator. One without a default is required.
    parameters_by_topology = {
        family: {
            name.removesuffix("_bandwidth"): default
            for name, default in get_node_parameters(family).items()
        }
        for family in NODE_FAMILIES
    }
    accepted_parameters = parameters_by_topology[node.topology]
    unsupported_names = [
        name for name in explicit_names if name not in accepted_parameters and name != "topology"
    ]
    for name in unsupported_names:
        accepting_families = [
            family for family in NODE_FAMILIES if name in parameters_by_topology[family]
        ]
        accepted_keys = [name for name in accepted_parameters if name in type(node).model_fields]
        problem = f"is a parameter of {' and '.join(accepting_families)}, not of {node.topology}"
        hint = (
            f"remove it or change the topology, since {node.topology} takes"
            f" {', '.join(accepted_keys)}"
        )
        yield PlanIssue(f"{_SECTION_KEY}.{name}", problem, hint, related_keys=(_TOPOLOGY_KEY,))
    if accepted_parameters.get("pcie") is Parameter.empty and node.pcie is None:
        problem = f"is required, because GPUs in a {node.topology} node reach the NICs over PCIe"
        hint = 'add pcie = "pcie-3-x16"'
        yield PlanIssue(f"{_SECTION_KEY}.pcie", problem, hint, related_keys=(_TOPOLOGY_KEY,))
    elif not unsupported_names:
        yield from _check_node_graph(cluster)


def _check_node_graph(cluster: ClusterSection) -> Iterator[PlanIssue]:
    from rehearsal.simulator.planning.network.intra_node_graph import build_datasheet_node
    from rehearsal.topologies.graphs.network import GraphError

    try:
        build_datasheet_node(cluster)
    except GraphError as error:
        related_keys = ("cluster.gpus_per_node",)
        yield issue_from_error(_TOPOLOGY_KEY, error, related_keys)


def check_ring_order(
    order: str | tuple[int, ...], num_nodes: int, table: str = "synchronization"
) -> Iterator[PlanIssue]:
    """Report duplicate, out-of-range and missing nodes in an explicit all-reduce ring order."""
    if isinstance(order, str):
        return
    key = f"{table}.ring_order"
    related_keys = ("cluster.nodes",)
    seen = Counter(order)
    duplicates = sorted(node for node, count in seen.items() if count > 1)
    out_of_range = sorted(node for node in seen if node >= num_nodes)
    if duplicates:
        problem = f"lists {_format_nodes(duplicates)} twice"
        yield PlanIssue(key, problem, "list each node once")
    if out_of_range:
        hint = f"node indices are 0 to {num_nodes - 1}"
        problem = f"there is no {_format_nodes(out_of_range)}"
        yield PlanIssue(key, problem, hint, related_keys=related_keys)
    num_missing = num_nodes - len(seen) + len(out_of_range)
    if num_missing:
        first_missing = [node for node in range(min(num_nodes, len(seen) + 8)) if node not in seen]
        problem = f"omits {_format_nodes(first_missing, num_missing)}"
        hint = f"list all {num_nodes} nodes of the cluster"
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def _format_nodes(indices: list[int], count: int | None = None) -> str:
    """Format node indices as `node 3` or `nodes 3, 4 and 12 more`."""
    count = count or len(indices)
    listed = indices[:4]
    text = ", ".join(format_value(index) for index in listed)
    suffix = f" and {count - len(listed)} more" if count > len(listed) else ""
    noun = "nodes" if count > 1 else "node"
    return f"{noun} {text}{suffix}"
