"""Validates the devices, links and profile that a plan names."""

from __future__ import annotations

from collections.abc import Iterator

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.nvlink_domains import has_nvlink
from rehearsal.simulator.planning.rules.background import background_faults
from rehearsal.simulator.planning.rules.network import network_faults, num_network_nodes
from rehearsal.simulator.planning.rules.node import node_faults
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES, shown
from rehearsal.simulator.planning.text.hints import choices, folded_name, nearest, nearest_product
from rehearsal.simulator.planning.text.positions import finder, key_path
from rehearsal.simulator.planning.text.syntax import syntax_fault
from rehearsal.topologies import catalogue
from rehearsal.topologies.device_file import NotToml, UnknownName
from rehearsal.topologies.key_faults import FaultyFile
from rehearsal.topologies.profile_file import (
    UnknownProfileError,
    is_file_name,
    load_profile,
    profile_names,
)

_GPU_FABRICS = frozenset({"nvlink", "pcie", "xgmi"})
_CALIBRATE = "`simulate calibrate --out FILE.toml` creates such a file"


def cluster_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Unknown or missing devices, links and profiles."""
    yield from name_fault("cluster.device", "device", cluster.device)
    yield from _profile_fault(cluster.profile)
    nodes, devices = cluster.nodes, cluster.devices_per_node
    if cluster.num_devices > MAX_DEVICES:
        problem = f"the cluster is too large: {nodes} x {devices} = {cluster.num_devices} GPUs"
        yield Fault("cluster.nodes", problem, f"the limit is {MAX_DEVICES}")
    if cluster.fabric is not None:
        near = _usual_fabric(cluster)
        yield from name_fault("cluster.fabric", "link", cluster.fabric, near)
    if cluster.network is not None:
        yield from name_fault("cluster.network.link", "link", cluster.network.link)
    elif nodes > 1 and _is_known("device", cluster.device):
        problem = f"the table is missing, but {nodes} nodes need an inter-node network"
        remedy = 'add [cluster.network] with link = "infiniband-hdr"'
        yield Fault("cluster.network", problem, remedy, involves=("cluster.nodes",))
    yield from straggler_faults(cluster)
    for name in ("pcie", "bridge", "socket"):
        link = getattr(cluster.node, name, None)
        if link is not None:
            yield from name_fault(f"cluster.node.{name}", "link", link)


def straggler_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Faults in which nodes are unlike the others."""
    for number, straggler in enumerate(cluster.stragglers):
        key = f"cluster.stragglers[{number}]"
        if (straggler.nodes is None) == (straggler.share is None):
            problem = "needs exactly one of nodes and share"
            yield Fault(key, problem, "add nodes = [3], or share = 0.03")
        for node in straggler.nodes or ():
            if node >= cluster.nodes:
                problem = f"node index {node} is out of range for {cluster.nodes} nodes"
                remedy, nodes = f"use at most {cluster.nodes - 1}", ("cluster.nodes",)
                yield Fault(f"{key}.nodes", problem, remedy, involves=nodes)
        if straggler.device is not None:
            yield from name_fault(f"{key}.device", "device", straggler.device)


def machine_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Faults in the graphs of a cluster whose links are known."""
    units = catalogue.device(cluster.device).num_units
    if cluster.cores is not None and cluster.cores > units:
        problem = f"{cluster.cores} exceeds the {units} cores or SMs of {cluster.device}"
        yield Fault("cluster.cores", problem, f"use at most {units}")
    yield from _peer_faults(cluster)
    yield from _domain_faults(cluster)
    wrong = [*network_faults(cluster), *node_faults(cluster)]
    yield from wrong
    if cluster.background and not wrong:
        yield from background_faults(cluster, num_network_nodes(cluster))


def _domain_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Whether the NVLink domain consists of whole nodes that NVLink can join."""
    key, size = "cluster.nvlink_domain", cluster.nvlink_domain
    per_node = cluster.devices_per_node
    if size is None or size == per_node:
        return
    rack = catalogue.device(cluster.device).nvlink_domain
    if size % per_node:
        problem = f"{size} GPUs are not a whole number of nodes of {per_node}"
        remedy = f"use a multiple of {per_node}"
        yield Fault(key, problem, remedy, involves=("cluster.devices_per_node",))
    elif 0 < rack < size:
        problem = f"{size} exceeds the {rack} GPUs of a {cluster.device} rack"
        yield Fault(key, problem, f"use at most {rack}", involves=("cluster.device",))
    elif not has_nvlink(cluster):
        problem = "applies only to GPUs that communicate over NVLink"
        yield Fault(key, problem, "remove it", involves=("cluster.fabric",))


def _peer_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Whether it can be said that devices of a node reach each other's memory."""
    key, device = "cluster.peer_to_peer", catalogue.device(cluster.device)
    if cluster.peer_to_peer is None:
        return
    kind = catalogue.link(cluster.fabric).kind if cluster.fabric else "pcie"
    is_named = cluster.node is not None and cluster.topology_file is None
    if is_named and not cluster.peer_to_peer and kind != "pcie":
        problem = (
            f"P2P cannot be disabled when [cluster.node] connects the GPUs with {cluster.fabric}"
        )
        remedy = "remove [cluster.node], or describe the node with topology_file"
        yield Fault(key, problem, remedy, involves=("cluster.node",))
    elif device.is_processor or kind not in _GPU_FABRICS:
        problem = "applies only to GPUs connected by NVLink, PCIe or xGMI"
        involves = ("cluster.device", "cluster.fabric")
        yield Fault(key, problem, "remove it", involves=involves)
    elif not cluster.peer_to_peer and not device.host:
        problem = (
            "without P2P, transfers go through the host, but the host link of"
            f" {cluster.device} is unknown"
        )
        remedy = 'add host = "pcie-5-x16" to its data sheet'
        yield Fault(key, problem, remedy, involves=("cluster.device",))


def _profile_fault(name: str | None) -> Iterator[Fault]:
    if name is not None and is_file_name(name):
        try:
            load_profile(name)
        except FaultyFile as error:
            yield from _file_faults("cluster.profile", error)
        except UnknownProfileError as error:
            yield Fault("cluster.profile", str(error), _CALIBRATE)
    elif name is not None and name not in profile_names():
        remedy = choices(name, profile_names(), "`simulate list profiles`")
        yield Fault("cluster.profile", f"unknown profile {shown(name)}", remedy)


def _device_file_fault(key: str, name: str) -> Iterator[Fault]:
    """Faults of a file that holds no device, or no profile of it."""
    try:
        load_profile(catalogue.device(name).profile)
    except (NotToml, FaultyFile) as error:
        yield from _file_faults(key, error)
    except (UnknownProfileError, UnknownName) as error:
        yield Fault(key, str(error), _CALIBRATE)


def _file_faults(key: str, error: NotToml | FaultyFile) -> list[Fault]:
    """Faults in the file that `key` names, in the order in which they stand there."""
    if isinstance(error, NotToml):
        faults = [syntax_fault(error.text, error.reason)]
    else:
        find = finder(error.text)
        faults = [
            Fault(fault.key, fault.problem, fault.remedy, *find(key_path(fault.key))[0])
            for fault in error.faults
        ]
    faults.sort(key=lambda fault: (fault.line, fault.column))
    return [Fault(key, fault.text(error.file.name)) for fault in faults]


def _usual_fabric(cluster: ClusterSection) -> str:
    """Link that nodes of the plan's device usually have."""
    try:
        return catalogue.device(cluster.device).fabric
    except UnknownName:
        return "nvlink-3"


def name_fault(key: str, kind: str, name: str, usual: str = "") -> Iterator[Fault]:
    """That a name is unknown; if `usual` begins with it, that was meant."""
    if kind == "device" and is_file_name(name):
        yield from _device_file_fault(key, name)
        return
    if _is_known(kind, name):
        return
    names = catalogue.device_names() if kind == "device" else catalogue.link_names()
    small = folded_name(name)
    if _is_known(kind, small):
        names = (small, *names)  # it may be an alias, such as h100 for H100
    near = usual if usual.startswith(small) else None
    find = nearest_product if kind == "device" else nearest
    remedy = choices(name, names, f"`simulate list {kind}s`", near, find)
    yield Fault(key, f"unknown {kind} {shown(name)}", remedy)


def _is_known(kind: str, name: str) -> bool:
    try:
        catalogue.device(name) if kind == "device" else catalogue.link(name)
    except UnknownName:
        return False
    return True
