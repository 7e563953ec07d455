"""How much a prediction depends on the draw of a random graph or of ECMP's hash."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.topology_defaults import resolve_topology_parameters
from rehearsal.simulator.planning.network.typical_random_graph import (
    NUM_DRAWS,
    SEED_KEY,
    Draws,
    choose_draws,
    has_open_hash,
    has_open_seed,
)
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.units import Ratio, Seconds, format_quantity


def choose_cluster_draws(cluster: ClusterSection) -> Draws:
    """Return the draws of a cluster's largest site; without an open seed, there are no extremes."""
    site = one_site(cluster)
    network = cluster.network
    if network is None or not has_open_seed(network):
        return Draws()
    parameters = resolve_topology_parameters(site, network)
    return choose_draws(network, parameters, site.nodes + network.spare_hosts)


def may_have_other_draws(cluster: ClusterSection) -> bool:
    """Return whether a plan leaves open a draw that may matter."""
    return has_open_hash(cluster) or bool(choose_cluster_draws(cluster).extremes)


def list_other_draws(draws: Draws) -> list[dict[str, Any]]:
    """Return the overrides that select the best and the worst draw."""
    return [{SEED_KEY: seed} for seed in draws.extremes]


def describe_draws(time: Seconds, ratios: Sequence[Ratio], num_draws: int = NUM_DRAWS) -> str:
    """Describe the spread of a time over the draws; empty if there are no others."""
    low = format_quantity(min([1, *ratios]) * time, "s")
    high = format_quantity(max([1, *ratios]) * time, "s")
    spread = low if low == high else f"{low} … {high}"
    return f"{num_draws} random draws take about {spread}" if ratios else ""


def label_draws(cluster: ClusterSection) -> str:
    """Return the label of a report's line on other draws."""
    return "other hashes" if has_open_hash(cluster) else "other graphs"
