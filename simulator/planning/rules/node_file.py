"""Checks that a plan agrees with its `topology_file`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.node_file import NodeFile
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import UnknownName
from rehearsal.topologies.node_files.inside import NodeFileError

_KEY = "cluster.topology_file"
_OF_PCIE = {"pcie", "bridge", "socket"}


def node_file_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Faults in the file of a node, and where the plan says otherwise."""
    if cluster.topology_file is None:
        return
    name = shown(Path(cluster.topology_file).name)
    try:
        file = cluster.read_topology_file()
    except UnknownName:
        return  # a fault of the device or the link
    except NodeFileError as error:
        problem, _, remedy = str(error).partition("; ")
        yield Fault(_KEY, f"{name} {problem}", remedy, involves=("cluster.device",))
        return
    assert file is not None, "a file is named"
    for key, problem in _unlike(cluster, file):
        remedy = f"remove either {key} or topology_file"
        yield Fault(key, problem.format(name), remedy, involves=(_KEY,))


def _unlike(cluster: ClusterSection, file: NodeFile) -> Iterator[tuple[str, str]]:
    """Keys that say something else than the file, and what it says."""
    devices, adapters = file.inside.devices, file.inside.adapters
    if cluster.devices_per_node != devices:
        problem = f"is {cluster.devices_per_node}, but {{}} has {devices} GPUs"
        yield "cluster.devices_per_node", problem
    network = cluster.network
    if network and adapters and network.adapters_per_node > adapters:
        problem = f"is {network.adapters_per_node}, but {{}} has {adapters} NICs"
        yield "cluster.network.adapters_per_node", problem
    is_nvlink = catalogue.link(file.fabric).kind == "nvlink" if file.fabric else False
    if devices > 1 and is_nvlink != file.inside.has_nvlink:
        has = "connects the GPUs with NVLink" if file.inside.has_nvlink else "has no NVLink"
        yield "cluster.fabric", f"is {shown(file.fabric)}, but {{}} {has}"
    for name in sorted(cluster.node.model_fields_set if cluster.node else ()):
        if name not in _OF_PCIE:
            yield (
                f"cluster.node.{name}",
                "conflicts with {}, which already defines the intra-node topology",
            )
