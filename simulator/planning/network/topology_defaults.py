"""Derive unset topology parameters from the number of nodes.

A torus of 16 nodes is 4 x 4 by default, so that one plan can be swept over node counts and topology
families. Only the `file` of a custom graph is required.

Limits: a few million cables. Larger networks take minutes to build.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, isqrt, log, prod
from typing import Any

from rehearsal.simulator.planning.network.typical_random_graph import (
    choose_draws,
    has_open_seed,
    is_random_graph,
)
from rehearsal.simulator.planning.sections.cluster import NIC_KEYS, ClusterSection, NetworkSection

TopologyParameters = dict[str, Any]

# Keys that apply to every family or are not parameters of a graph generator.
COMMON_NETWORK_KEYS = frozenset(
    {
        *NIC_KEYS,
        *("topology", "hop_latency", "routing", "multipath", "failed", "degraded"),
        *("placement", "spare_hosts"),
    }
)
TOPOLOGY_KEYS = tuple(
    name for name in NetworkSection.model_fields if name not in COMMON_NETWORK_KEYS
)
# Generator parameters whose values come from other plan keys.
CLUSTER_KEY_BY_PARAMETER = {
    "hosts": "cluster.nodes",
    "servers": "cluster.nodes",
    "rails": "cluster.gpus_per_node",
    "planes": "cluster.network.nics_per_node",
    "fabric_bandwidth": "cluster.fabric",
    "fabric_latency": "cluster.fabric",
}
# Generator parameters that have a different name in plans.
PLAN_KEY_BY_PARAMETER = {"path": "file"}
# Every host of these topologies forwards traffic, so unused hosts must be asked for.
EXACT_SIZE_TOPOLOGIES = frozenset({"torus", "mesh", "hypercube"})

MAX_HOSTS = 131_072  # 2 ** 17
MAX_CABLES = 2_097_152  # 2 ** 21
_MIN_OVERSUBSCRIPTION = 0.25  # below it, default uplinks get faster instead of more numerous
_DEFAULT_DEGREE = 4  # as in a two-dimensional torus
_MAX_DEFAULT_UPLINKS = 32  # half of a switch with 64 ports
_NODES_PER_RAIL_GROUP = 32  # the other half


def explicit_topology_parameters(network: NetworkSection) -> TopologyParameters:
    """Return the topology parameters that the plan sets."""
    values = ((name, getattr(network, name)) for name in TOPOLOGY_KEYS)
    parameters = {name: value for name, value in values if value is not None}
    may_hash = network.topology != "switch" or network.multipath == "hashed"
    if may_hash and not is_random_graph(network):
        parameters.pop("seed", None)  # it belongs to the routes
    return parameters


def topology_family(network: NetworkSection) -> str:
    """Return the topology family; `random` with a degree is `random-regular`."""
    if network.topology == "random" and network.degree is not None:
        return "random-regular"
    return network.topology


def resolve_topology_parameters(
    cluster: ClusterSection, network: NetworkSection
) -> TopologyParameters:
    """Return the explicit and the derived topology parameters, by plan key."""
    host_nics = count_host_nics(cluster, network)
    parameters = explicit_topology_parameters(network)
    parameters |= derive_topology_parameters(network, cluster.nodes, host_nics)
    if network.topology == "fat-tree" and has_nic_rate_uplinks(network):
        parameters["planes"] = host_nics  # no key counts its uplinks
    return parameters


def count_host_nics(cluster: ClusterSection, network: NetworkSection) -> int:
    """Return the NICs that a host's cable stands for. On rails, a host is one GPU."""
    if network.topology == "rail-optimized":
        return ceil(network.nics_per_node / cluster.gpus_per_node)
    return network.nics_per_node


def has_nic_rate_uplinks(network: NetworkSection) -> bool:
    """Return whether default uplinks have one NIC's rate, since faster ones would hide collisions.

    Otherwise a few fast uplinks stand for many. A plan that names cables keeps those, so that its
    names mean the same cables under every `multipath`.
    """
    return network.multipath == "hashed" and not network.names_cables


def derive_topology_parameters(
    network: NetworkSection, num_nodes: int, host_nics: int = 1
) -> TopologyParameters:
    """Return the parameters that the plan leaves unset, for `num_nodes` and the spare hosts.

    Args:
        host_nics: See `count_host_nics`.
    """
    num_nodes += network.spare_hosts
    explicit = explicit_topology_parameters(network)
    defaults: TopologyParameters = {}
    match topology_family(network):
        case "torus" | "mesh":
            defaults["shape"] = most_square_grid(num_nodes)
        case "hypercube":
            defaults["dimension"] = max(1, (num_nodes - 1).bit_length())
        case "fat-tree":
            defaults["k"] = smallest_fat_tree_radix(num_nodes)
        case "random":
            defaults["probability"] = default_edge_probability(num_nodes)
        case "random-regular":
            defaults["degree"] = min(_DEFAULT_DEGREE, max(num_nodes - 1, 1))
        case "leaf-spine":
            defaults = _fill_tiers(("leaves", "hosts_per_leaf"), explicit, num_nodes)
            defaults["spines"] = _count_spines(network, defaults["hosts_per_leaf"], host_nics)
        case "clos":
            defaults = _fill_clos(network, num_nodes, host_nics)
        case "rail-optimized":
            defaults = _fill_rail_groups(network, num_nodes)
            defaults["spines"] = _count_spines(network, defaults["hosts_per_leaf"], host_nics)
        case "dragonfly":
            defaults = _fill_dragonfly(network, num_nodes)
    # The seed comes last, since which draw is typical depends on all other parameters.
    if has_open_seed(network):
        defaults["seed"] = choose_draws(network, defaults | explicit, num_nodes).typical
    return {name: value for name, value in defaults.items() if name not in explicit}


def _fill_tiers(
    names: Sequence[str], explicit: TopologyParameters, num_nodes: int
) -> TopologyParameters:
    """Return the size of each tier of a tree, from the top, so that their product fits the nodes.

    Unset tiers get about equal sizes. The upper ones are powers of two, like most process groups.

    >>> _fill_tiers(("leaves", "hosts_per_leaf"), {}, 24)
    {'leaves': 4, 'hosts_per_leaf': 6}
    """
    sizes = {name: explicit[name] for name in names if name in explicit}
    unset = [name for name in names if name not in explicit]
    for index, name in enumerate(unset):
        remaining = ceil(num_nodes / prod(sizes.values()))
        num_tiers = len(unset) - index
        power_of_two = 2 ** max((remaining.bit_length() - 1) // num_tiers, 1)
        sizes[name] = remaining if num_tiers == 1 else min(power_of_two, remaining)
    return sizes


def _fill_rail_groups(network: NetworkSection, num_nodes: int) -> TopologyParameters:
    """Return the number and the size of the groups of nodes that share their leaves."""
    if network.hosts_per_leaf:
        size = network.hosts_per_leaf
    elif network.groups:
        size = ceil(num_nodes / network.groups)
    elif network.spines == 0 or network.names_cables:
        # Nothing would join several groups, and stored plans name the leaves of a single one.
        size = num_nodes
    else:
        size = min(num_nodes, _NODES_PER_RAIL_GROUP)
    return {"groups": ceil(num_nodes / size), "hosts_per_leaf": size}


def _fill_clos(network: NetworkSection, num_nodes: int, host_nics: int) -> TopologyParameters:
    """Return the sizes of a three-tier Clos network."""
    tiers = ("pods", "leaves_per_pod", "hosts_per_leaf")
    sizes = _fill_tiers(tiers, explicit_topology_parameters(network), num_nodes)
    sizes["spines_per_pod"] = _count_spines(network, sizes["hosts_per_leaf"], host_nics)
    nics_per_uplink = sizes["spines_per_pod"] / (network.spines_per_pod or sizes["spines_per_pod"])
    sizes["cores_per_spine"] = _count_uplinks(
        network, sizes["leaves_per_pod"], nics_per_uplink, network.core_oversubscription
    )
    return sizes


def _count_spines(network: NetworkSection, hosts_per_leaf: int, host_nics: int) -> int:
    return _count_uplinks(network, hosts_per_leaf, host_nics, network.oversubscription)


def _count_uplinks(
    network: NetworkSection,
    num_downlinks: int,
    nics_per_downlink: float,
    oversubscription: float | None,
) -> int:
    """Return a switch's uplinks, each with about the rate of a downlink or of one NIC."""
    ratio = oversubscription or 1
    if not has_nic_rate_uplinks(network):
        return ceil(min(num_downlinks / ratio, _MAX_DEFAULT_UPLINKS))
    num_nics = num_downlinks * nics_per_downlink
    return ceil(num_nics / max(ratio, _MIN_OVERSUBSCRIPTION))


def _fill_dragonfly(network: NetworkSection, num_nodes: int) -> TopologyParameters:
    """Return a dragonfly that is balanced where the plan allows, with only the groups it needs."""
    balanced = balanced_dragonfly(num_nodes)
    p = network.p or balanced["p"]
    a = network.a or balanced["a"]
    if network.g and not network.a:  # enough routers for the hosts and for the other groups
        a = ceil(max(num_nodes / (p * network.g), (network.g - 1) / (network.h or network.g)))
    max_groups = a * network.h + 1 if network.h else num_nodes
    g = network.g or min(ceil(num_nodes / (a * p)), max_groups)
    h = max(balanced["h"], ceil((g - 1) / a))
    return {"a": a, "h": h, "p": ceil(num_nodes / (a * g)), "g": g}


def most_square_grid(num_nodes: int) -> tuple[int, int]:
    """Return the sides of the most nearly square grid of `num_nodes` nodes.

    >>> most_square_grid(16), most_square_grid(24), most_square_grid(7)
    ((4, 4), (4, 6), (1, 7))
    """
    side = next(side for side in range(isqrt(num_nodes), 0, -1) if num_nodes % side == 0)
    return side, num_nodes // side


def smallest_fat_tree_radix(num_nodes: int) -> int:
    """Return the smallest even switch radix k whose fat tree (k³ / 4 hosts) fits the nodes.

    >>> [smallest_fat_tree_radix(n) for n in (2, 16, 17, 128)]
    [2, 4, 6, 8]
    """
    k = 2
    while k**3 // 4 < num_nodes:
        k += 2
    return k


def balanced_dragonfly(num_nodes: int) -> dict[str, int]:
    """Return the parameters of the smallest balanced dragonfly that fits the nodes.

    It has g groups of a routers, each with p hosts and h global links; a = 2 p = 2 h.

    Source: Kim et al., Technology-driven, highly-scalable dragonfly topology, ISCA
        2008, from memory.

    >>> balanced_dragonfly(16)
    {'a': 4, 'h': 2, 'p': 2, 'g': 9}
    """
    h = 1
    while 2 * h * h * (2 * h * h + 1) < num_nodes:
        h += 1
    return {"a": 2 * h, "h": h, "p": h, "g": 2 * h * h + 1}


def default_edge_probability(num_nodes: int) -> float:
    """Return a link probability, 2 ln(n) / n, that almost surely connects a random graph.

    Source: ln(n) / n is the connectivity threshold; Erdős and Rényi 1960, from memory.
    """
    return min(1.0, float(f"{2 * log(num_nodes) / num_nodes:.3g}"))


def count_hosts(family: str, parameters: Mapping[str, Any]) -> tuple[int, str] | None:
    """Return a topology's host count and its formula as text, if its parameters fix it."""
    match family:
        case "torus" | "mesh":
            return _product_with_formula(parameters["shape"])
        case "hypercube":
            # The cap avoids computing a huge power; the result still exceeds `MAX_HOSTS`.
            exponent = min(parameters["dimension"], 64)
            return 2**exponent, f"2^{parameters['dimension']} = {2**exponent}"
        case "fat-tree":
            num_hosts = parameters["k"] ** 3 // 4
            return num_hosts, f"{parameters['k']}^3 / 4 = {num_hosts}"
        case "leaf-spine":
            return _product_with_formula((parameters["leaves"], parameters["hosts_per_leaf"]))
        case "rail-optimized":  # in nodes
            return _product_with_formula((parameters["groups"], parameters["hosts_per_leaf"]))
        case "clos":
            names = ("pods", "leaves_per_pod", "hosts_per_leaf")
            return _product_with_formula([parameters[name] for name in names])
        case "dragonfly":
            return _product_with_formula([parameters[name] for name in "apg"])
        case _:
            return None


def _product_with_formula(factors: tuple[int, ...] | list[int]) -> tuple[int, str]:
    num_hosts = prod(factors)
    formula = " x ".join(map(str, factors))
    return num_hosts, f"{formula} = {num_hosts}" if len(factors) > 1 else formula


def estimate_num_cables(family: str, num_hosts: int, parameters: Mapping[str, Any]) -> int:
    """Estimate a topology's cable count (for random graphs, the candidate node pairs)."""
    match family:
        case "full" | "random":
            return num_hosts * (num_hosts - 1) // 2
        case "random-regular":
            return int(num_hosts * parameters["degree"] // 2)
        case "torus" | "mesh":
            return num_hosts * len(parameters["shape"])
        case "hypercube":
            return int(num_hosts * parameters["dimension"] // 2)
        case "leaf-spine":
            return int(num_hosts + parameters["leaves"] * parameters["spines"])
        case "rail-optimized":
            num_leaves = num_hosts // parameters["hosts_per_leaf"]
            return int(2 * num_hosts + num_leaves * parameters["spines"])
        case "fat-tree":
            return int(num_hosts * (1 + 2 * parameters.get("planes", 1)))
        case "clos":
            num_spines = parameters["pods"] * parameters["spines_per_pod"]
            cables_per_spine = parameters["leaves_per_pod"] + parameters["cores_per_spine"]
            return int(num_hosts + num_spines * cables_per_spine)
        case "dragonfly":
            a = parameters["a"]
            h = parameters["h"]
            g = parameters["g"]
            return int(num_hosts + g * a * (a - 1) // 2 + max(g * a * h, g * g) // 2)
        case _:
            return 3 * num_hosts
