"""Builds the cluster's graph: inter-node network, node topology and routes.

Loaded only for plans that name a graph: everything here is NumPy.

Limits: links of a graph add `hop_latency` and nothing else; what a message takes by
itself, software included, is a property of its link and is added where it is priced.
"""

from __future__ import annotations

import difflib
from functools import lru_cache
from math import isfinite
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.planning.graph_defaults import completed, family_of
from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.host_memory import HOST_MEMORY, through_host
from rehearsal.simulator.planning.node_file import NodeFile
from rehearsal.simulator.planning.tables.cluster import ClusterSection, NetworkSection, NodeSection
from rehearsal.simulator.planning.tables.network_value_types import Cable, End
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs.described import Widths, described
from rehearsal.topologies.graphs.families import build, build_node
from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.nodes import Node
from rehearsal.topologies.graphs.wiring import Wiring, usual_paths
from rehearsal.topologies.machine import Machine, alone
from rehearsal.topologies.units import BytesPerSecond

_RAILS = "rail-optimized"
_AMPLE = 1000.0  # times an adapter's rate: of a device that has no fabric


class Rates(NamedTuple):
    """What links give to large messages.

    Fields:
        network: one adapter and direction [B/s].
        fabric: one device to all others of its node [B/s].
    """

    network: BytesPerSecond
    fabric: BytesPerSecond


def sheet_rates(cluster: ClusterSection) -> Rates:
    """Rates of the data sheets: bandwidth times efficiency [B/s]."""
    built = build_cluster(cluster)
    network, fabric = built.network, built.fabric
    return Rates(network.efficiency * network.bandwidth, fabric.efficiency * fabric.bandwidth)


def has_graph(cluster: ClusterSection) -> bool:
    """Whether the plan names a graph, between its nodes or inside them."""
    return cluster.node is not None or _has_network(cluster)


def build_machine(
    cluster: ClusterSection, rates: Rates | None = None, *, seed: int = 0, has_others: bool = False
) -> Machine | Wiring | None:
    """Graph of a plan's devices; None where the plan names none.

    Endpoints are devices, numbered node by node. Where a node has one device, or the
    hosts of the network are devices (rails), the network alone is the machine; it may
    have hosts to spare after them.

    Args:
        cluster: the plan's hardware.
        rates: of its links; those of the data sheets if left out.
        seed: of the hash, where paths are hashed.
        has_others: whether hosts that the plan's workers leave free send, too.

    Raises:
        GraphError: the plan makes no such graph.
    """
    if not has_graph(cluster):
        return None
    rates = rates or sheet_rates(cluster)
    wiring = build_wiring(cluster, rates, seed=seed)
    network = cluster.network
    is_whole = cluster.node is None and cluster.devices_per_node == 1
    if is_whole or (network and network.topology == _RAILS):
        return wiring
    node = _build_node(cluster, rates, _ports(wiring.network))
    num_nodes = 0 if has_others or cluster.background else cluster.nodes
    return _known_machine(wiring=wiring, node=node, num_nodes=num_nodes)


# Routes and ring orders are cached by the identity of the graph, so equal hardware must
# give the same object. Each cache is keyed only by what its graph depends on: a plan
# with another GPU or layout keeps the network, one with another network the node.
_known_machine = lru_cache(maxsize=4)(Machine)


def build_wiring(cluster: ClusterSection, rates: Rates | None = None, *, seed: int = 0) -> Wiring:
    """Network between a plan's nodes, and its routes.

    A plan without a graph between its nodes has a star, or a host alone.

    Args:
        cluster: the plan's hardware.
        rates: of its links; those of the data sheets if left out.
        seed: of the hash, where paths are hashed.

    Raises:
        GraphError: the plan makes no such network, or has no such links or paths.
    """
    section = cluster.network
    if section is None or cluster.nodes < 2:
        return alone()
    network = build_network(cluster, section, rates or sheet_rates(cluster))
    return _wiring(network, section, seed)


@lru_cache(maxsize=8)
def _wiring(network: Network, section: NetworkSection, seed: int) -> Wiring:
    factors = {
        link: cable.factor for cable in section.degraded for link in links_of(network, cable.link)
    }
    gone = [link for ends in section.failed for link in links_of(network, ends)]
    return Wiring(
        network=network.degraded(factors) if factors else network,
        paths=section.routing or usual_paths(network),
        spread=section.multipath,
        seed=seed,
        failed=tuple(sorted(set(gone))),
    )


def build_network(cluster: ClusterSection, section: NetworkSection, rates: Rates) -> Network:
    """Graph between the nodes, without what has failed.

    Args:
        cluster: nodes and devices of each.
        section: the cluster's network.
        rates: of its links.

    Raises:
        GraphError: the parameters make no network.
    """
    family = family_of(section)
    width = rates.network * section.adapters_per_node
    if family == "switch":
        family = "star"
    takes: dict[str, Any] = completed(cluster, section)
    if family == "file":
        takes = {"path": section.file}
    elif family == _RAILS:
        takes |= {"servers": cluster.nodes, "rails": cluster.devices_per_node}
        takes |= {"fabric_bandwidth": _fabric(rates), "fabric_latency": 0.0}
        width /= cluster.devices_per_node
    elif family in _BY_HOSTS:
        takes["hosts"] = cluster.nodes
    # A file may change between two calls.
    build_it = build if family == "file" else _known_network
    return build_it(family, bandwidth=width, latency=section.hop_latency, **takes)


_known_network = lru_cache(maxsize=8)(build)
_BY_HOSTS = frozenset({"ring", "wheel", "random", "random-regular", "star", "full"})


def links_of(network: Network, ends: Cable) -> tuple[int, ...]:
    """Links, both ways, of the cables between two nodes of a graph.

    Raises:
        GraphError: there is no such node or cable; the message says what there is.
    """
    a, b = (_node_of(network, end) for end in ends)
    links = (*network.links_between(a, b), *network.links_between(b, a))
    if not links:
        near = np.unique(network.target[network.source == a]).tolist()
        names = ", ".join(network.labels[node] for node in near[:6])
        more = ", ..." if len(near) > 6 else ""
        raise GraphError(
            f"no link connects {network.labels[a]} and {network.labels[b]};"
            f" {network.labels[a]} is connected to {names}{more}"
        )
    return links


def _node_of(network: Network, end: End) -> int:
    """Number of a node of the graph, by number or label."""
    if isinstance(end, int):
        if end < network.num_nodes:
            return end
        last = network.num_nodes - 1
        raise GraphError(f"there is no node {shown(end)}; node indices are 0 to {last}")
    for label in (end, end.replace("node", "host")):
        if label in network.labels:
            return network.labels.index(label)
    near = difflib.get_close_matches(end, network.labels, n=1)
    guess = f"did you mean {near[0]!r}? " if near else ""
    known = f"{network.labels[0]!r} … {network.labels[-1]!r}"
    raise GraphError(f"there is no node {shown(end)}; {guess}the nodes are {known}")


def _has_network(cluster: ClusterSection) -> bool:
    section = cluster.network
    return section is not None and section.topology != "switch" and cluster.nodes > 1


def _ports(network: Network) -> int:
    """Largest number of network cables that end at one host."""
    degree = np.bincount(network.source, minlength=1)[: network.num_hosts]
    return max(1, int(degree.max(initial=1)))


def _build_node(cluster: ClusterSection, rates: Rates, ports: int) -> Node:
    """Inside of a node; every cable of the network has ports of its own."""
    section = cluster.node or NodeSection()
    adapters = cluster.network.adapters_per_node if cluster.network else 0
    file = cluster.read_topology_file() if cluster.node else None
    if file:
        return _build_described(cluster, file, rates, rates.network * ports)
    width = rates.network * ports if adapters else _fabric(rates)
    given = node_parameters(section)
    if "pcie_bandwidth" in given:
        given["pcie_bandwidth"] = _between_devices(cluster, given["pcie_bandwidth"])
    return _known_node(
        section.topology,
        devices=cluster.devices_per_node,
        adapters=adapters,
        adapter_bandwidth=width,
        bandwidth=_fabric(rates),
        **given,
    )


@lru_cache(maxsize=8)
def _known_node(topology: str, **parameters: Any) -> Node:
    """Inside of a node without a file; ways through it are found once."""
    return build_node(topology, latency=0.0, **parameters)


def _build_described(
    cluster: ClusterSection, file: NodeFile, rates: Rates, adapter: BytesPerSecond
) -> Node:
    """Inside of a node as a file describes it; a plan may name its PCIe links."""
    given = node_parameters(cluster.node or NodeSection())
    host = catalogue.device(cluster.device).slot or file.fabric
    sheet = catalogue.link(host)
    is_staged = build_cluster(cluster).fabric.name == HOST_MEMORY
    is_sheet = file.most or is_staged
    slot = sheet.efficiency * sheet.bandwidth if is_sheet else _fabric(rates)
    pcie = given.get("pcie_bandwidth", slot)
    bridge = given.get("bridge_bandwidth", pcie)
    pcie = _between_devices(cluster, pcie)
    widths = Widths(
        nvlink=file.nvlink * _fabric(rates),
        pcie=pcie,
        bridge=bridge,
        socket=given.get("socket_bandwidth", bridge),
        adapter=adapter,
    )
    adapters = cluster.network.adapters_per_node if cluster.network else 0
    inside = file.inside
    if is_staged:  # NCCL_P2P_DISABLE=1 turns NVLink off as well
        inside = inside._replace(nvlinks=((0,) * inside.devices,) * inside.devices)
    return described(inside, adapters, widths, file.most)


def _between_devices(cluster: ClusterSection, pcie: BytesPerSecond) -> BytesPerSecond:
    """What a GPU gets of its PCIe link: less if it exchanges through host memory."""
    device = catalogue.device(cluster.device)
    said = cluster.peer_to_peer
    if device.peer_to_peer if said is None else said:
        return pcie
    return min(pcie, through_host(device).bandwidth)


def build_inside(cluster: ClusterSection) -> Node:
    """Inside of a node at the rates of the data sheets.

    Raises:
        GraphError: the plan makes no such node.
    """
    return _build_node(cluster, sheet_rates(cluster), 1)


def _fabric(rates: Rates) -> BytesPerSecond:
    """Rate of a device inside its node; alone, it never sets the pace."""
    if isfinite(rates.fabric):
        return rates.fabric
    return _AMPLE * rates.network if isfinite(rates.network) else _AMPLE


def node_parameters(section: NodeSection) -> dict[str, Any]:
    """Parameters of a kind of node that a plan gives."""
    parameters: dict[str, Any] = {}
    for name in ("switches", "links", "adapters_on"):
        if getattr(section, name) is not None:
            parameters[name] = getattr(section, name)
    for name in ("pcie", "bridge", "socket"):
        link = getattr(section, name)
        if link is not None:
            sheet = catalogue.link(link)
            parameters[f"{name}_bandwidth"] = sheet.efficiency * sheet.bandwidth
    return parameters
