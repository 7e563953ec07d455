"""Registries of network and node topologies, by the names that plans use.

`build_topology("torus", bandwidth=12.5e9, latency=5e-7, shape=[4, 4])` builds a network, and
`build_node` builds a node. Parameter names and defaults come from the generators' signatures, so
the generators' arguments are plan keys.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from rehearsal.parsing.name_matching import closest_name
from rehearsal.topologies.graphs import (
    direct_networks,
    network_file_loader,
    node_generators,
    random_graphs,
    switched_networks,
)
from rehearsal.topologies.graphs.network import GraphError, Network
from rehearsal.topologies.graphs.node_graph import NodeGraph
from rehearsal.units import BytesPerSecond, Seconds

NetworkGenerator = Callable[..., Network]
NodeGenerator = Callable[..., NodeGraph]

NETWORK_FAMILIES: dict[str, NetworkGenerator] = {
    "ring": direct_networks.ring,
    "wheel": direct_networks.wheel,
    "random": random_graphs.erdos_renyi,
    "random-regular": random_graphs.random_regular,
    "star": switched_networks.star,
    "full": direct_networks.fully_connected,
    "torus": direct_networks.torus,
    "mesh": direct_networks.mesh,
    "hypercube": direct_networks.hypercube,
    "fat-tree": switched_networks.fat_tree,
    "leaf-spine": switched_networks.leaf_spine,
    "clos": switched_networks.clos,
    "rail-optimized": switched_networks.rail_optimized,
    "dragonfly": switched_networks.dragonfly,
    "file": network_file_loader.from_file,
}
SWITCHED_FAMILIES = frozenset(
    name
    for name, build in NETWORK_FAMILIES.items()
    if build.__module__ == switched_networks.__name__
)

NODE_FAMILIES: dict[str, NodeGenerator] = {
    "switch": node_generators.switched_node,
    "full": node_generators.fully_connected_node,
    "nvlink-pairs": node_generators.nvlink_pairs,
    "hybrid-cube-mesh": node_generators.hybrid_cube_mesh,
    "pcie-single-root": node_generators.pcie_single_root,
    "pcie-dual-root": node_generators.pcie_dual_root,
}

_COMMON_NETWORK_ARGS = ("bandwidth", "latency")
_COMMON_NODE_ARGS = (*_COMMON_NETWORK_ARGS, "devices", "adapters", "adapter_bandwidth")


def build_topology(
    family: str, *, bandwidth: BytesPerSecond, latency: Seconds, **parameters: Any
) -> Network:
    """Build a network of the named topology family, such as `torus` or `fat-tree`.

    Args:
        family: A key of `NETWORK_FAMILIES`.
        bandwidth: Bandwidth of a host's link, per direction.
        latency: Latency of each link.
        parameters: Family-specific arguments, as `describe_topologies` lists them.

    Raises:
        GraphError: The family is unknown, or a parameter is unknown, missing or invalid.
    """
    _check_arguments("topology", NETWORK_FAMILIES, family, parameters, _COMMON_NETWORK_ARGS)
    return NETWORK_FAMILIES[family](bandwidth=bandwidth, latency=latency, **parameters)


def build_node(  # noqa: PLR0913 - the arguments common to all nodes
    family: str,
    *,
    devices: int,
    adapters: int,
    adapter_bandwidth: BytesPerSecond,
    bandwidth: BytesPerSecond,
    latency: Seconds,
    **parameters: Any,
) -> NodeGraph:
    """Build the links inside one server for the named node family, such as `nvlink-pairs`.

    Args:
        family: A key of `NODE_FAMILIES`.
        adapters: Number of NICs.
        adapter_bandwidth: Bandwidth of each NIC, per direction.
        bandwidth: Total bandwidth of a device's links to other devices.
        latency: Latency of each of those links.
        parameters: Family-specific arguments, as `describe_nodes` lists them.

    Raises:
        GraphError: The family is unknown, or a parameter is unknown, missing or invalid.
    """
    _check_arguments("node", NODE_FAMILIES, family, parameters, _COMMON_NODE_ARGS)
    return NODE_FAMILIES[family](
        devices=devices,
        adapters=adapters,
        adapter_bandwidth=adapter_bandwidth,
        bandwidth=bandwidth,
        latency=latency,
        **parameters,
    )


def get_network_parameters(family: str) -> dict[str, Any]:
    """Return the family-specific parameters of a network and their defaults.

    A required parameter maps to `inspect.Parameter.empty`.
    """
    return _parameter_defaults(NETWORK_FAMILIES[family], _COMMON_NETWORK_ARGS)


def get_node_parameters(family: str) -> dict[str, Any]:
    """Return the family-specific parameters of a node and their defaults."""
    return _parameter_defaults(NODE_FAMILIES[family], _COMMON_NODE_ARGS)


def describe_topologies() -> list[dict[str, str]]:
    """Return the name, summary and parameters of each network topology, for listing."""
    return _describe_families("topology", NETWORK_FAMILIES, _COMMON_NETWORK_ARGS)


def describe_nodes() -> list[dict[str, str]]:
    """Return the name, summary and parameters of each intra-node topology, for listing."""
    return _describe_families("node", NODE_FAMILIES, _COMMON_NODE_ARGS)


def _check_arguments(
    kind: str,
    registry: Mapping[str, Callable[..., Any]],
    family: str,
    parameters: Mapping[str, Any],
    common_args: tuple[str, ...],
) -> None:
    """Raise `GraphError` for an unknown family, or an unknown or missing parameter."""
    if family not in registry:
        closest = closest_name(family, registry)
        hint = f"did you mean {closest!r}?" if closest else f"allowed: {', '.join(registry)}"
        raise GraphError(f"unknown {kind} {family!r}; {hint}")
    defaults = _parameter_defaults(registry[family], common_args)
    usage = f"it takes {_format_parameters(defaults) or 'none'}"
    for name in parameters:
        if name not in defaults:
            raise GraphError(f"{family} has no parameter {name!r}; {usage}")
    required = [name for name, default in defaults.items() if default is inspect.Parameter.empty]
    if missing := [name for name in required if name not in parameters]:
        raise GraphError(f"{family} needs {' and '.join(missing)}; {usage}")


def _parameter_defaults(
    generator: Callable[..., Any], common_args: tuple[str, ...]
) -> dict[str, Any]:
    parameters = inspect.signature(generator).parameters
    return {name: parameters[name].default for name in parameters if name not in common_args}


def _describe_families(
    kind: str, registry: Mapping[str, Callable[..., Any]], common_args: tuple[str, ...]
) -> list[dict[str, str]]:
    return [
        {
            "name": family,
            kind: _docstring_summary(generator),
            "parameters": _format_parameters(_parameter_defaults(generator, common_args)),
        }
        for family, generator in registry.items()
    ]


def _docstring_summary(generator: Callable[..., Any]) -> str:
    first_line = (inspect.getdoc(generator) or "").partition("\n")[0]
    return first_line.removeprefix("Return ").rstrip(".")


def _format_parameters(parameters: Mapping[str, Any]) -> str:
    return ", ".join(_format_parameter(name, default) for name, default in parameters.items())


def _format_parameter(name: str, default: Any) -> str:
    if default is inspect.Parameter.empty or default is None:
        return name
    return f"{name} = {default}"
