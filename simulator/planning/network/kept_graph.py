"""How the default graph of a plan that names cables differs from that of one that names none.

Stored plans name the cables of one group of rails, and of a few fast uplinks, so they keep those.
A user who compares a fault with the healthy network must therefore state the sizes that differ.
"""

from __future__ import annotations

from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.topology_defaults import resolve_topology_parameters
from rehearsal.simulator.planning.sections.cluster import ClusterSection

_SIZES = ("hosts_per_leaf", "spines", "spines_per_pod", "cores_per_spine")


def format_sizes_to_state(cluster: ClusterSection) -> str:
    """Return the settings with which naming a cable leaves the graph as it is; often none."""
    network = cluster.network
    if network is None or cluster.nodes == 1:
        return ""
    site = one_site(cluster)
    healthy = resolve_topology_parameters(site, network.with_derived(failed=(), degraded=()))
    # Only the presence of a cable selects the defaults, so any one serves.
    kept = resolve_topology_parameters(site, network.with_derived(failed=((0, 1),)))
    if healthy.get("planes", 1) > 1:  # no key of a fat-tree counts its uplinks
        half = healthy["k"] // 2
        return (
            f'topology = "clos", pods = {healthy["k"]}, leaves_per_pod = {half},'
            f" hosts_per_leaf = {half}, spines_per_pod = {healthy['planes'] * half}"
        )
    names = [name for name in _SIZES if healthy.get(name) != kept.get(name)]
    return ", ".join(f"{name} = {healthy[name]}" for name in names)


def describe_kept_graph(cluster: ClusterSection) -> str:
    """Say that a plan's named cables give it another graph; empty if they do not."""
    if not (cluster.network and cluster.network.names_cables):
        return ""
    if not (sizes := format_sizes_to_state(cluster)):
        return ""
    return (
        "a plan with failed or degraded cables has fewer and larger switches by default, so set"
        f" {sizes} in [cluster.network] to get the graph that it has without them"
    )
