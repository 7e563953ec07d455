"""Checks that a plan agrees with its `topology_file`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.topology_file import TopologyFile
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownHardwareError
from rehearsal.topologies.node_files.node_topology import NodeFileError

_TOPOLOGY_FILE_KEY = "cluster.topology_file"
_PCIE_KEYS = {"pcie", "bridge", "socket"}


def check_topology_file(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield the errors in `topology_file` and its conflicts with the plan."""
    if cluster.topology_file is None:
        return
    name = format_value(Path(cluster.topology_file).name)
    try:
        topology_file = cluster.read_topology_file()
    except UnknownHardwareError:
        return  # reported as an unknown device or link
    except NodeFileError as error:
        problem, _, hint = str(error).partition("; ")
        yield PlanIssue(
            _TOPOLOGY_FILE_KEY, f"{name} {problem}", hint, related_keys=("cluster.device",)
        )
        return
    assert topology_file is not None, "a file is named"
    for key, problem in _iter_file_conflicts(cluster, topology_file):
        hint = f"remove either {key} or topology_file"
        yield PlanIssue(key, problem.format(name), hint, related_keys=(_TOPOLOGY_FILE_KEY,))


def _iter_file_conflicts(
    cluster: ClusterSection, topology_file: TopologyFile
) -> Iterator[tuple[str, str]]:
    """Yield each conflicting key with a message that has `{}` for the file name."""
    num_gpus, num_nics = (
        topology_file.node_topology.num_devices,
        topology_file.node_topology.num_nics,
    )
    if cluster.devices_per_node != num_gpus:
        problem = f"is {cluster.devices_per_node}, but {{}} has {num_gpus} GPUs"
        yield "cluster.devices_per_node", problem
    network = cluster.network
    if network and num_nics and network.adapters_per_node > num_nics:
        problem = f"is {network.adapters_per_node}, but {{}} has {num_nics} NICs"
        yield "cluster.network.adapters_per_node", problem
    is_nvlink = (
        catalogue.get_link(topology_file.fabric).kind == "nvlink" if topology_file.fabric else False
    )
    if num_gpus > 1 and is_nvlink != topology_file.node_topology.has_nvlink:
        nvlink_text = (
            "connects the GPUs with NVLink"
            if topology_file.node_topology.has_nvlink
            else "has no NVLink"
        )
        yield "cluster.fabric", f"is {format_value(topology_file.fabric)}, but {{}} {nvlink_text}"
    for name in sorted(cluster.node.model_fields_set if cluster.node else ()):
        if name not in _PCIE_KEYS:
            yield (
                f"cluster.node.{name}",
                "conflicts with {}, which already defines the intra-node topology",
            )
