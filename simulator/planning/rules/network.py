"""Validates the inter-node topology and its parameters.

A plan on a switch has no graph; only its keys are looked at, and nothing is loaded.
"""

# ruff: noqa: PLC0415 - a plan on a switch loads no graphs

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from inspect import Parameter
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.graph_defaults import (
    EXACT,
    FROM_CLUSTER,
    MAX_CABLES,
    MAX_HOSTS,
    RENAMED,
    balanced_dragonfly,
    cables_of,
    completed,
    family_of,
    given,
    hosts_of,
    smallest_fat_tree,
    squarest,
    suggestion,
)
from rehearsal.simulator.planning.tables.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.tables.value_types import shown

_TABLE = "cluster.network"
_TOPOLOGY = f"{_TABLE}.topology"
_LINKLESS = 'topology = "switch" has no individual links'
_STAR = f'set topology = "star" in [{_TABLE}] to address links by name'


def network_faults(cluster: ClusterSection) -> Iterator[Fault]:
    """Faults in the graph between the nodes.

    Args:
        cluster: of valid devices and links.
    """
    network = cluster.network
    if network is None:
        return
    foreign = list(_foreign(network))
    yield from foreign
    if network.topology == "switch":
        for name in ("failed", "degraded"):
            if getattr(network, name):
                key = f"{_TABLE}.{name}"
                yield Fault(key, _LINKLESS, _STAR, involves=(_TOPOLOGY,))
        if network.routing == "dimension-order" and cluster.node is not None:
            problem = 'dimension-order routing requires a torus or mesh, not a "switch"'
            yield Fault(f"{_TABLE}.routing", problem, "remove it")
        return
    if foreign:
        return
    missing = list(_missing(cluster, network))
    yield from missing
    if missing:
        return
    wrong = list(_sizes(cluster, network))
    yield from wrong
    if not wrong and cluster.nodes > 1:
        yield from _graph_faults(cluster, network)


def _takes(family: str) -> dict[str, Any]:
    """Parameters of a family as a plan names them, with defaults."""
    from rehearsal.topologies.graphs.families import parameters_of

    if family == "switch":
        return {}
    parameters = {
        RENAMED.get(name, name): default
        for name, default in parameters_of(family).items()
        if name not in FROM_CLUSTER
    }
    if family == "random":
        parameters["degree"] = None
    return parameters


def _foreign(network: NetworkSection) -> Iterator[Fault]:
    """Parameters that belong to other families."""
    if network.probability is not None and network.degree is not None:
        key, other = f"{_TABLE}.degree", f"{_TABLE}.probability"
        if network.topology == "random":
            problem = "probability and degree are both set"
            yield Fault(key, problem, "remove one of them", involves=(other,))
            return
    names = given(network)
    if not names:
        return
    from rehearsal.topologies.graphs.families import FAMILIES

    family = network.topology
    takes = _takes(family)
    listed = ", ".join(takes) or "no parameters"
    for name in names:
        if name not in takes:
            owners = [other for other in FAMILIES if name in _takes(other)]
            problem = f"is a parameter of {' and '.join(owners)}, not of {family}"
            remedy = f"{family} takes {listed}"
            yield Fault(f"{_TABLE}.{name}", problem, remedy, involves=(_TOPOLOGY,))


def _missing(cluster: ClusterSection, network: NetworkSection) -> Iterator[Fault]:
    """Parameters that neither stand in the plan nor follow from the nodes."""
    family = family_of(network)
    have = completed(cluster, network)
    for name, default in _takes(family).items():
        follows = name == "hosts_per_leaf"  # from what is missing beside it
        if default is Parameter.empty and name not in have and not follows:
            yield Fault(
                f"{_TABLE}.{name}",
                f"is required by the {family} topology",
                f"add {suggestion(family, name, cluster.nodes)}",
                involves=(_TOPOLOGY,),
            )


def _sizes(cluster: ClusterSection, network: NetworkSection) -> Iterator[Fault]:
    """Faults where the parameters do not fit the nodes, or make too many."""
    family, nodes = family_of(network), cluster.nodes
    have = completed(cluster, network)
    key = next((f"{_TABLE}.{name}" for name in given(network)), _TOPOLOGY)
    involves = (*(f"{_TABLE}.{name}" for name in have), "cluster.nodes", _TOPOLOGY)
    made = hosts_of(family, have)
    if made is None:
        devices = cluster.devices_per_node if family == "rail-optimized" else 1
        hosts = nodes * devices
    elif nodes == 1 and not given(network):
        return
    else:
        hosts, text = made
        if hosts < nodes or (hosts > nodes and family in EXACT):
            plural = "node" if nodes == 1 else "nodes"
            problem = f"{text} hosts, but the plan has {nodes} {plural}"
            yield Fault(key, problem, _fitting(family, nodes, have), involves=involves)
            return
    if hosts > MAX_HOSTS:
        problem = f"the topology is too large: {hosts} hosts"
        remedy = f"the limit is {MAX_HOSTS}"
        yield Fault(key, problem, remedy, involves=involves)
    elif (cables := cables_of(family, hosts, have)) > MAX_CABLES:
        problem = f"the topology is too large: {family} with {hosts} hosts has up to {cables} links"
        remedy = f"the limit is {MAX_CABLES}"
        yield Fault(key, problem, remedy, involves=involves)


def _fitting(family: str, nodes: int, have: dict[str, Any]) -> str:
    """Parameters that would make room for the nodes."""
    match family:
        case "torus" | "mesh":
            return f"try shape = {list(squarest(nodes))}"
        case "hypercube":
            dimension = max(1, (nodes - 1).bit_length())
            if 2**dimension == nodes:
                return f"try dimension = {dimension}"
            return f"a hypercube needs a power of two, so try nodes = {2**dimension}"
        case "fat-tree":
            return f"try k = {smallest_fat_tree(nodes)}"
        case "leaf-spine":
            return f"try hosts_per_leaf = {ceil(nodes / have['leaves'])}"
        case "clos":
            width = ceil(nodes / (have["pods"] * have["leaves_per_pod"]))
            return f"try hosts_per_leaf = {width}"
        case _:
            values = balanced_dragonfly(nodes).items()
            written = ", ".join(f"{name} = {value}" for name, value in values)
            return f"try {written}"


def _graph_faults(cluster: ClusterSection, network: NetworkSection) -> Iterator[Fault]:
    """Faults that only the graph itself can tell."""
    from rehearsal.simulator.planning.machine_graph import build_network, links_of, sheet_rates
    from rehearsal.topologies.graphs.network import GraphError
    from rehearsal.topologies.graphs.wiring import Wiring

    try:
        graph = build_network(cluster, network, sheet_rates(cluster))
    except GraphError as error:
        yield _of_graph(error, network)
        return
    if graph.num_hosts < cluster.nodes:
        problem = f"has {graph.num_hosts} hosts, but the plan has {cluster.nodes} nodes"
        yield Fault(f"{_TABLE}.file", problem, involves=("cluster.nodes", _TOPOLOGY))
    cables = [
        *((f"failed[{n}]", ends) for n, ends in enumerate(network.failed)),
        *((f"degraded[{n}].link", d.link) for n, d in enumerate(network.degraded)),
    ]
    for name, ends in cables:
        try:
            links_of(graph, ends)
        except GraphError as error:
            yield said(f"{_TABLE}.{name}", error, (_TOPOLOGY,))
    try:
        if network.routing:
            Wiring(network=graph, paths=network.routing)
    except GraphError as error:
        yield said(f"{_TABLE}.routing", error, (_TOPOLOGY,))


def _of_graph(error: Exception, network: NetworkSection) -> Fault:
    """Fault of a graph that cannot be built, at the parameter it names."""
    keys = {name: f"{_TABLE}.{name}" for name in given(network)}
    if network.file is not None:
        # Where it was looked for is the plan's folder; its name is enough.
        name = shown(Path(network.file).name)
        text = str(error).replace(network.file, name)
        return said(keys["file"], ValueError(text), (_TOPOLOGY,))
    keys |= {name: key for name, key in FROM_CLUSTER.items() if key != "cluster.fabric"}
    named = [key for name, key in keys.items() if re.search(rf"\b{name}\b", str(error))]
    involves = tuple(dict.fromkeys((*named, "cluster.nodes", _TOPOLOGY)))
    return said(named[0] if named else _TOPOLOGY, error, involves)


def said(key: str, error: Exception, involves: Iterable[str] = ()) -> Fault:
    """A fault from a message `problem; remedy`."""
    problem, _, remedy = str(error).partition("; ")
    return Fault(key, problem, remedy, involves=tuple(involves))


def num_network_nodes(cluster: ClusterSection) -> int:
    """Hosts of a valid network, or its servers on rails [1]."""
    network = cluster.network
    if network is None or network.topology == "switch" or cluster.nodes == 1:
        return cluster.nodes
    from rehearsal.simulator.planning.machine_graph import build_network, sheet_rates

    hosts = build_network(cluster, network, sheet_rates(cluster)).num_hosts
    is_rails = network.topology == "rail-optimized"
    return hosts // (cluster.devices_per_node if is_rails else 1)
