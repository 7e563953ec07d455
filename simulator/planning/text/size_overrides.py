"""Keep `cluster.gpus`, `cluster.nodes` and the sites consistent when an override changes one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from rehearsal.simulator.planning.tables.cluster import count_filled_nodes


def follow_size_overrides(original: object, cluster: object, keys: Collection[str]) -> None:
    """Change the keys of `cluster` that an override of another key would contradict.

    A new `gpus` or `nodes` replaces the other one, and resizes the sites in proportion. A new
    `sites.nodes` replaces both and the number of sites, and a new `sites.count` makes the sites
    equal. Validation reports all other conflicts.

    Args:
        original, cluster: The unvalidated `[cluster]` table before and after the overrides.
        keys: The overridden keys.
    """
    if not isinstance(cluster, dict) or "cluster" in keys:
        return
    if "gpus" in cluster:
        _replace_other_count(cluster, keys)
    _follow_sites(original, cluster, keys)


def count_nodes(cluster: Mapping[str, Any]) -> Any:
    """Return `nodes` of an unvalidated table, or else the nodes that `gpus` fills, or None."""
    num_gpus = cluster.get("gpus")
    node_size = cluster.get("devices_per_node", 1)
    if "nodes" in cluster or type(num_gpus) is not int or type(node_size) is not int:
        return cluster.get("nodes")
    return count_filled_nodes(num_gpus, max(node_size, 1))


def _replace_other_count(cluster: dict[str, Any], keys: Collection[str]) -> None:
    has_new_nodes = "cluster.nodes" in keys and "nodes" in cluster
    has_new_sites = not {"cluster.sites", "cluster.sites.nodes"}.isdisjoint(keys)
    if "cluster.gpus" not in keys and (
        has_new_nodes or (has_new_sites and _get_site_nodes(cluster))
    ):
        del cluster["gpus"]
    elif not has_new_nodes and not {"cluster.gpus", "cluster.devices_per_node"}.isdisjoint(keys):
        cluster.pop("nodes", None)


def _follow_sites(original: object, cluster: dict[str, Any], keys: Collection[str]) -> None:
    old_sizes = _get_site_nodes(original)
    sizes = _get_site_nodes(cluster)
    if sizes and not {"cluster.sites", "cluster.sites.nodes"}.isdisjoint(keys):
        if "cluster.nodes" not in keys:
            cluster.pop("nodes", None)
        if {"cluster.sites", "cluster.sites.count"}.isdisjoint(keys):
            cluster["sites"].pop("count", None)
        return
    if not old_sizes:
        return
    old_total = sum(old_sizes)
    total = count_nodes(cluster)
    is_resized = "cluster.nodes" in keys
    if "gpus" in cluster and not {"cluster.gpus", "cluster.devices_per_node"}.isdisjoint(keys):
        is_resized = True
    is_recounted = "cluster.sites.count" in keys
    if sizes and is_recounted and cluster["sites"].get("count", len(sizes)) != len(sizes):
        del cluster["sites"]["nodes"]
    if not _get_site_nodes(cluster):
        if total is None:
            cluster["nodes"] = old_total
    elif is_resized and type(total) is int and total > 0:
        resized = [size * total // old_total for size in sizes]
        if sum(resized) == total:
            cluster["sites"] = {**cluster["sites"], "nodes": resized}


def _get_site_nodes(cluster: Any) -> list[int]:
    """Return `sites.nodes` of an unvalidated table; empty if it is unset or invalid."""
    sites = cluster.get("sites") if isinstance(cluster, Mapping) else None
    sizes = sites.get("nodes") if isinstance(sites, Mapping) else None
    is_valid = isinstance(sizes, list | tuple) and all(type(n) is int and n > 0 for n in sizes)
    return list(sizes or ()) if is_valid else []
