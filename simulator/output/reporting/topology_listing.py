"""The table of `simulate list topologies`, with statistics of an example network each.

The statistics are the numbers of hosts, switches and cables, the diameter and mean path length in
links, the bisection bandwidth in host links, and the oversubscription.
"""

from __future__ import annotations

import inspect
from typing import Any

from rehearsal.simulator.planning.network.topology_defaults import (
    CLUSTER_KEY_BY_PARAMETER,
    PLAN_KEY_BY_PARAMETER,
    derive_topology_parameters,
)
from rehearsal.simulator.planning.sections.cluster import NetworkSection
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.topologies.graphs.topology_metrics import compute_metrics
from rehearsal.topologies.graphs.topology_registry import (
    build_node,
    build_topology,
    describe_nodes,
    describe_topologies,
    get_network_parameters,
    get_node_parameters,
)

TopologyRow = dict[str, Any]

_INTER_NODE = "between nodes"
_INTRA_NODE = "inside a node"
_EXAMPLE_SIZES = {"hosts": 16, "servers": 16, "rails": 8}  # other parameters take their defaults
_EXAMPLE_FABRIC = {"fabric_bandwidth": 8.0, "fabric_latency": 0.0}
_EMPTY_STATS = dict.fromkeys(
    ("hosts", "switches", "cables", "diameter", "mean path", "bisection", "oversubscription")
)
_EXAMPLE_DEVICES = 8
# The plan keys of generator parameters that are derived from the cluster.
_PLAN_KEY_NAMES = {"hosts": "nodes", "servers": "nodes", "rails": "gpus_per_node"}


def build_topology_rows() -> list[TopologyRow]:
    """Return one row per topology family, inter-node families first."""
    non_blocking_row = {
        **_base_row("switch", "a non-blocking switch, on which nothing is shared", _INTER_NODE, {}),
        "hosts": 16,
        "switches": 1,
        "cables": 16,
        "bisection": 8.0,
        "example": "nodes = 16",
    }
    inter_node_rows = [
        _inter_node_topology_row(row["name"], row["topology"]) for row in describe_topologies()
    ]
    intra_node_rows = [
        _intra_node_topology_row(row["name"], row["node"]) for row in describe_nodes()
    ]
    return [non_blocking_row, *inter_node_rows, *intra_node_rows]


def _base_row(name: str, summary: str, scope: str, parameters: dict[str, Any]) -> TopologyRow:
    """Return a row without statistics; `parameters` are the generator's, with their defaults."""
    optional = {
        key: value for key, value in parameters.items() if value is not inspect.Parameter.empty
    }
    return {
        "name": name,
        "where": scope,
        **_EMPTY_STATS,
        "example": "",
        "also": _format_parameters(optional),
        "parameters": _format_parameters(parameters),
        "topology": summary,
        "bisection is": "exact",
    }


def _inter_node_topology_row(name: str, summary: str) -> TopologyRow:
    parameters = get_network_parameters(name)
    parameters.pop("planes", None)  # no plan key sets it
    row = _base_row(name, summary, _INTER_NODE, parameters)
    if name == "file":
        row["example"] = 'file = "graph.json"'
        return row
    example = {key: n for key, n in _EXAMPLE_SIZES.items() if key in get_network_parameters(name)}
    section = NetworkSection.model_validate({"topology": name})
    example |= derive_topology_parameters(section, _EXAMPLE_SIZES["hosts"])
    extra_arguments = _EXAMPLE_FABRIC if name == "rail-optimized" else {}
    stats = compute_metrics(
        build_topology(name, bandwidth=1.0, latency=0.0, **example, **extra_arguments)
    )
    return {
        **row,
        "example": ", ".join(
            f"{_PLAN_KEY_NAMES.get(key, key)} = {toml_value(value)}"
            for key, value in example.items()
        ),
        "hosts": stats.num_hosts,
        "switches": stats.num_switches,
        "cables": stats.num_links // 2,  # a cable is one link in each direction
        "diameter": stats.diameter,
        "mean path": round(stats.mean_path_length, 3),
        "bisection": round(stats.bisection_bandwidth, 3),
        "oversubscription": stats.oversubscription,
        "bisection is": stats.bisection_method,
    }


def _intra_node_topology_row(name: str, summary: str) -> TopologyRow:
    parameters = get_node_parameters(name)
    defaults_by_key = {
        key.removesuffix("_bandwidth"): default
        for key, default in parameters.items()
        if not key.endswith("_latency")
    }
    pcie = ', pcie = "pcie-3-x16"' if "pcie_bandwidth" in parameters else ""
    required_arguments = {
        key: 1.0 for key, default in parameters.items() if default is inspect.Parameter.empty
    }
    node = build_node(
        name,
        devices=_EXAMPLE_DEVICES,
        adapters=4,
        adapter_bandwidth=1.0,
        bandwidth=1.0,
        latency=0.0,
        **required_arguments,
    )
    return {
        **_base_row(name, summary, _INTRA_NODE, defaults_by_key),
        "example": f"gpus_per_node = {_EXAMPLE_DEVICES}{pcie}",
        "hosts": _EXAMPLE_DEVICES,
        "switches": node.network.num_switches,
        "cables": node.network.num_links // 2,
    }


def _format_parameters(parameters: dict[str, Any]) -> str:
    """List a topology generator's parameters by their plan key names, with their defaults."""
    return ", ".join(
        PLAN_KEY_BY_PARAMETER.get(name, name)
        if default is inspect.Parameter.empty or default is None
        else f"{PLAN_KEY_BY_PARAMETER.get(name, name)} = {default}"
        for name, default in parameters.items()
        if name not in CLUSTER_KEY_BY_PARAMETER
    )
