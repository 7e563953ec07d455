"""Keep `cluster.nodes` and the sizes of the sites consistent when an override changes one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any


def follow_site_overrides(original: object, cluster: object, keys: Collection[str]) -> None:
    """Change the keys of `cluster` that an override of another key would contradict.

    A new `sites.nodes` replaces the number of nodes and of sites. A new `nodes` resizes the sites
    in proportion, and a new `sites.count` makes them equal. Validation reports all other conflicts.

    Args:
        original, cluster: The unvalidated `[cluster]` table before and after the overrides.
        keys: The overridden keys.
    """
    if not isinstance(cluster, dict) or "cluster" in keys:
        return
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
    total = cluster.get("nodes")
    is_recounted = "cluster.sites.count" in keys
    if sizes and is_recounted and cluster["sites"].get("count", len(sizes)) != len(sizes):
        del cluster["sites"]["nodes"]
    if not _get_site_nodes(cluster):
        cluster.setdefault("nodes", old_total)
    elif "cluster.nodes" in keys and type(total) is int and total > 0:
        resized = [size * total // old_total for size in sizes]
        if sum(resized) == total:
            cluster["sites"] = {**cluster["sites"], "nodes": resized}


def _get_site_nodes(cluster: Any) -> list[int]:
    """Return `sites.nodes` of an unvalidated table; empty if it is unset or invalid."""
    sites = cluster.get("sites") if isinstance(cluster, Mapping) else None
    sizes = sites.get("nodes") if isinstance(sites, Mapping) else None
    is_valid = isinstance(sizes, list | tuple) and all(type(n) is int and n > 0 for n in sizes)
    return list(sizes or ()) if is_valid else []
