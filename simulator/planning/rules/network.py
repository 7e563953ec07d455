"""Validate the inter-node topology and its parameters.

The default non-blocking network needs no topology graph, so those modules load on demand.
"""

# ruff: noqa: PLC0415 - a plan on a switch loads no graphs

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.network.kept_graph import describe_kept_graph
from rehearsal.simulator.planning.network.sites import count_sites, list_site_clusters
from rehearsal.simulator.planning.network.topology_defaults import (
    CLUSTER_KEY_BY_PARAMETER,
    EXACT_SIZE_TOPOLOGIES,
    MAX_CABLES,
    MAX_HOSTS,
    PLAN_KEY_BY_PARAMETER,
    balanced_dragonfly,
    count_hosts,
    estimate_num_cables,
    explicit_topology_parameters,
    most_square_grid,
    resolve_topology_parameters,
    smallest_fat_tree_radix,
    topology_family,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection, NetworkSection
from rehearsal.simulator.planning.sections.own_graphs import OwnGraph

_SECTION_KEY = "cluster.network"
_TOO_LARGE_HINT = 'use a smaller graph, or topology = "switch", which needs no graph'
_TOPOLOGY_KEY = f"{_SECTION_KEY}.topology"
_PLACEMENT_KEY = f"{_SECTION_KEY}.placement"


def check_network(cluster: ClusterSection) -> Iterator[PlanIssue]:
    """Yield the errors of the inter-node topology; devices and links must be valid."""
    network = cluster.network or NetworkSection()
    if count_sites(cluster) > 1 and not isinstance(network.placement, str):
        problem = "a list of hosts is not supported with several sites"
        yield PlanIssue(_PLACEMENT_KEY, problem, 'use "auto" or "rank"')
        return
    num_sites = count_sites(cluster)
    note = f" (the network is that of one site, of {num_sites})" if num_sites > 1 else ""
    # The sites share their settings, so the errors of one are enough.
    for site in list_site_clusters(cluster):
        if issues := list(_check_site_network(site)):
            yield from (replace(issue, problem=issue.problem + note) for issue in issues)
            return


def _check_site_network(cluster: ClusterSection) -> Iterator[PlanIssue]:
    network = cluster.network
    if network is None:
        return
    issues = list(_check_parameters_of_other_families(network))
    if network.topology == "switch":
        yield from issues
        yield from _check_switch(cluster, network)
        return
    # Each step needs the previous one to pass, and an oversized graph is never built.
    issues = issues or list(_check_missing_file(network))
    issues = issues or list(_check_network_size(cluster, network))
    yield from issues
    if not issues and cluster.nodes > 1:
        yield from _check_topology_graph(cluster, network)


def _check_switch(cluster: ClusterSection, network: NetworkSection) -> Iterator[PlanIssue]:
    """Report the keys that need links, which the ideal switch does not have."""
    for name in ("failed", "degraded"):
        if getattr(network, name):
            problem = 'topology = "switch" has no individual links'
            hint = f'set topology = "star" in [{_SECTION_KEY}] to address links by name'
            yield PlanIssue(f"{_SECTION_KEY}.{name}", problem, hint, related_keys=(_TOPOLOGY_KEY,))
    if network.routing == "dimension-order" and cluster.node is not None:
        problem = 'dimension-order routing requires a torus or mesh, not a "switch"'
        yield PlanIssue(f"{_SECTION_KEY}.routing", problem, "remove it")


def get_family_parameters(family: str) -> dict[str, Any]:
    """Return the parameters of a topology family with their defaults, by plan key."""
    from rehearsal.topologies.graphs.topology_registry import get_network_parameters

    if family == "switch" or isinstance(family, OwnGraph):
        return {}
    parameters = {
        PLAN_KEY_BY_PARAMETER.get(name, name): default
        for name, default in get_network_parameters(family).items()
        if name not in CLUSTER_KEY_BY_PARAMETER
    }
    if family == "random":
        parameters["degree"] = None
    return parameters


def _check_parameters_of_other_families(network: NetworkSection) -> Iterator[PlanIssue]:
    """Report parameters that belong to other topology families."""
    if network.topology == "random" and network.probability and network.degree:
        key = "cluster.network.degree"
        related_keys = ("cluster.network.probability",)
        problem = "probability and degree are both set"
        yield PlanIssue(key, problem, "remove one of them", related_keys=related_keys)
        return
    explicit_names = explicit_topology_parameters(network)
    if not explicit_names:
        return
    from rehearsal.topologies.graphs.topology_registry import NETWORK_FAMILIES

    family = network.topology
    accepted_parameters = get_family_parameters(family)
    accepted_text = ", ".join(accepted_parameters) or "no parameters"
    for name in explicit_names:
        if name not in accepted_parameters:
            accepting_families = [
                other for other in NETWORK_FAMILIES if name in get_family_parameters(other)
            ]
            problem = f"is a parameter of {' and '.join(accepting_families)}, not of {family}"
            hint = f"remove it or change the topology, since {family} takes {accepted_text}"
            yield PlanIssue(f"{_SECTION_KEY}.{name}", problem, hint, related_keys=(_TOPOLOGY_KEY,))


def _check_missing_file(network: NetworkSection) -> Iterator[PlanIssue]:
    if network.topology == "file" and network.file is None:
        problem = "is required by the file topology"
        hint = 'add file = "graph.json"'
        yield PlanIssue(f"{_SECTION_KEY}.file", problem, hint, related_keys=(_TOPOLOGY_KEY,))


def _check_network_size(cluster: ClusterSection, network: NetworkSection) -> Iterator[PlanIssue]:
    """Check that the topology fits the nodes and is not too large."""
    family = topology_family(network)
    num_nodes = cluster.nodes
    parameters = resolve_topology_parameters(cluster, network)
    explicit_names = explicit_topology_parameters(network)
    # An error points at the first parameter that the user wrote, or else at the topology.
    key = next((f"{_SECTION_KEY}.{name}" for name in explicit_names), _TOPOLOGY_KEY)
    related_keys = (
        *(f"{_SECTION_KEY}.{name}" for name in parameters),
        "cluster.nodes",
        _TOPOLOGY_KEY,
    )
    host_count = count_hosts(family, parameters)
    if host_count is None:  # the topology takes any number of hosts
        num_hosts = num_nodes + network.spare_hosts
    elif num_nodes == 1 and not explicit_names:
        return
    else:
        num_hosts, formula = host_count
        is_exact = family in EXACT_SIZE_TOPOLOGIES and explicit_names and not network.spare_hosts
        if num_hosts < num_nodes or (num_hosts > num_nodes and is_exact):
            noun = "node" if num_nodes == 1 else "nodes"
            problem = f"{formula} hosts, but the plan has {num_nodes} {noun}"
            hint = _suggest_size(family, num_nodes + network.spare_hosts, parameters)
            yield PlanIssue(key, problem, hint, related_keys=related_keys)
            return
    if family == "rail-optimized":
        num_hosts *= cluster.gpus_per_node
    if num_hosts > MAX_HOSTS:
        problem = (
            f"the topology is too large to simulate: it has {num_hosts:,} hosts, and the limit is"
            f" {MAX_HOSTS:,}"
        )
        yield PlanIssue(key, problem, _TOO_LARGE_HINT, related_keys=related_keys)
    elif (num_cables := estimate_num_cables(family, num_hosts, parameters)) > MAX_CABLES:
        problem = (
            f'the topology is too large to simulate: "{family}" with {num_hosts:,} hosts has up to'
            f" {num_cables:,} links, and the limit is {MAX_CABLES:,}"
        )
        yield PlanIssue(key, problem, _TOO_LARGE_HINT, related_keys=related_keys)


def _suggest_size(family: str, num_nodes: int, parameters: dict[str, Any]) -> str:
    """Return a hint with parameters that fit `num_nodes` nodes."""
    match family:
        case "torus" | "mesh":
            return f"try shape = {list(most_square_grid(num_nodes))}"
        case "hypercube":
            dimension = max(1, (num_nodes - 1).bit_length())
            if 2**dimension == num_nodes:
                return f"try dimension = {dimension}"
            return f"try nodes = {2**dimension}, or remove dimension for an incomplete hypercube"
        case "fat-tree":
            return f"try k = {smallest_fat_tree_radix(num_nodes)}"
        case "leaf-spine":
            return f"try hosts_per_leaf = {ceil(num_nodes / parameters['leaves'])}"
        case "rail-optimized":
            return f"try groups = {ceil(num_nodes / parameters['hosts_per_leaf'])}"
        case "clos":
            hosts_per_leaf = ceil(num_nodes / (parameters["pods"] * parameters["leaves_per_pod"]))
            return f"try hosts_per_leaf = {hosts_per_leaf}"
        case _:
            values = balanced_dragonfly(num_nodes).items()
            assignments = ", ".join(f"{name} = {value}" for name, value in values)
            return f"try {assignments}"


def _check_topology_graph(cluster: ClusterSection, network: NetworkSection) -> Iterator[PlanIssue]:
    """Build the network topology and check its hosts, failed or degraded links and routing."""
    from rehearsal.simulator.planning.network.inter_node_graph import (
        build_network,
        find_cable_links,
    )
    from rehearsal.simulator.planning.network.link_bandwidths import datasheet_bandwidths
    from rehearsal.topologies.graphs.network import GraphError
    from rehearsal.topologies.graphs.routed_network import RoutedNetwork

    try:
        graph = build_network(cluster, network, datasheet_bandwidths(cluster))
    except ValueError as error:  # also that of a graph function
        yield _graph_error_to_issue(error, network)
        return
    if graph.num_hosts < cluster.nodes:
        problem = f"has {graph.num_hosts} hosts, but the plan has {cluster.nodes} nodes"
        key = f"{_SECTION_KEY}.file" if network.file else _TOPOLOGY_KEY
        yield PlanIssue(key, problem, related_keys=("cluster.nodes", _TOPOLOGY_KEY))
    if not isinstance(network.placement, str):
        yield from _check_placement(network.placement, cluster, num_network_nodes(cluster))
    cables = [(f"failed[{i}]", endpoints) for i, endpoints in enumerate(network.failed)]
    cables += [(f"degraded[{i}].link", cable.link) for i, cable in enumerate(network.degraded)]
    for name, endpoints in cables:
        try:
            find_cable_links(graph, endpoints)
        except GraphError as error:
            issue = issue_from_error(f"{_SECTION_KEY}.{name}", error, (_TOPOLOGY_KEY,))
            if advice := describe_kept_graph(cluster):
                issue = replace(issue, hint=f"{issue.hint}; {advice}")
            yield issue
    try:
        if network.routing:
            RoutedNetwork(network=graph, paths=network.routing)
    except GraphError as error:
        yield issue_from_error(f"{_SECTION_KEY}.routing", error, (_TOPOLOGY_KEY,))


def _check_placement(
    hosts: tuple[int, ...], cluster: ClusterSection, num_hosts: int
) -> Iterator[PlanIssue]:
    """Check that a stated placement gives each node a host of its own."""
    if max(hosts) >= num_hosts:
        problem = f"there is no host {max(hosts)}"
        hint = f"host indices are 0 to {num_hosts - 1}"
    elif len(set(hosts)) < len(hosts):
        problem = f"lists host {max(hosts, key=hosts.count)} twice"
        hint = "list each host once"
    elif len(hosts) < cluster.nodes:
        problem = f"has no host for node {len(hosts)}"
        hint = f"list {cluster.nodes} hosts"
    else:
        return
    yield PlanIssue(_PLACEMENT_KEY, problem, hint, related_keys=("cluster.nodes", _TOPOLOGY_KEY))


def _graph_error_to_issue(error: Exception, network: NetworkSection) -> PlanIssue:
    """Attribute a topology error to the plan key that its message mentions."""
    keys = {name: f"{_SECTION_KEY}.{name}" for name in explicit_topology_parameters(network)}
    if network.file is not None:
        # The path is relative to the plan's folder, so the file name is enough.
        name = format_value(Path(network.file).name)
        text = str(error).replace(network.file, name)
        return issue_from_error(keys["file"], ValueError(text), (_TOPOLOGY_KEY,))
    if not network.has_own_graph:
        keys |= {name: k for name, k in CLUSTER_KEY_BY_PARAMETER.items() if k != "cluster.fabric"}
    mentioned_keys = [key for name, key in keys.items() if re.search(rf"\b{name}\b", str(error))]
    related_keys = tuple(dict.fromkeys((*mentioned_keys, "cluster.nodes", _TOPOLOGY_KEY)))
    key = mentioned_keys[0] if mentioned_keys else _TOPOLOGY_KEY
    return issue_from_error(key, error, related_keys)


def issue_from_error(key: str, error: Exception, related_keys: Iterable[str] = ()) -> PlanIssue:
    """Convert an error with a message of the form `problem; hint` to an issue."""
    problem, _, hint = str(error).partition("; ")
    return PlanIssue(key, problem, hint, related_keys=tuple(related_keys))


def num_network_nodes(cluster: ClusterSection) -> int:
    """Return the number of nodes that a valid network can hold."""
    network = cluster.network
    if network is None or network.topology == "switch" or cluster.nodes == 1:
        return cluster.nodes
    from rehearsal.simulator.planning.network.inter_node_graph import (
        build_network,
        count_hosts_per_node,
    )
    from rehearsal.simulator.planning.network.link_bandwidths import datasheet_bandwidths

    bandwidths = datasheet_bandwidths(cluster)
    sites = list_site_clusters(cluster)
    num_hosts = sum(build_network(site, network, bandwidths).num_hosts for site in sites)
    return num_hosts // count_hosts_per_node(cluster)
