"""Keep a cluster's GPUs, nodes, groups and sites consistent when an override changes one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from rehearsal.simulator.planning.sections.cluster import count_filled_nodes, find_first_device


def follow_size_overrides(original: object, cluster: object, keys: Collection[str]) -> None:
    """Change the keys of `cluster` that an override of another key would contradict.

    A new `gpus` or `nodes` replaces the other one, and resizes the sites in proportion. A new
    `sites.nodes` replaces both and the number of sites, and a new `sites.count` makes the sites
    equal. Groups follow in the same way, and a new `device` replaces them. Validation reports all
    other conflicts.

    Args:
        original, cluster: The unvalidated `[cluster]` table before and after the overrides.
        keys: The overridden keys.
    """
    if not isinstance(cluster, dict) or "cluster" in keys:
        return
    if "gpus" in cluster:
        _replace_other_count(cluster, keys)
    if "groups" in cluster or "cluster.groups" in keys:
        _follow_groups(original, cluster, keys)
    _follow_sites(original, cluster, keys)


def count_nodes(cluster: Mapping[str, Any]) -> Any:
    """Return the nodes that an unvalidated table gives by `nodes`, `gpus` or `groups`, or None."""
    if "nodes" not in cluster and "gpus" not in cluster:
        return sum(_get_group_nodes(cluster)) or None
    num_gpus = cluster.get("gpus")
    node_size = cluster.get("gpus_per_node", 1)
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
    elif not has_new_nodes and not {"cluster.gpus", "cluster.gpus_per_node"}.isdisjoint(keys):
        cluster.pop("nodes", None)


def _follow_groups(original: Any, cluster: dict[str, Any], keys: Collection[str]) -> None:
    has_new_groups = any(key.startswith("cluster.groups") for key in keys)
    if not has_new_groups and "cluster.device" in keys and "device" in cluster:
        del cluster["groups"]
    if not cluster.get("groups"):
        _keep_removed_groups(original, cluster)
    elif has_new_groups:
        for name in ("device", "nodes", "gpus"):
            if f"cluster.{name}" not in keys:
                cluster.pop(name, None)
    if not {"cluster.nodes", "cluster.gpus"}.isdisjoint(keys):
        _resize_groups(cluster)


def _keep_removed_groups(original: Any, cluster: dict[str, Any]) -> None:
    """Give a cluster whose groups were removed as many nodes, by default of the first type."""
    if sizes := _get_group_nodes(original):
        cluster.setdefault("device", find_first_device(original["groups"]))
        if "gpus" not in cluster:
            cluster.setdefault("nodes", sum(sizes))


def _resize_groups(cluster: dict[str, Any]) -> None:
    sizes = _get_group_nodes(cluster)
    total = count_nodes(cluster)
    if not any(sizes) or type(total) is not int or total <= 0:
        return
    resized = [size * total // sum(sizes) for size in sizes]
    if sum(resized) == total:
        groups = zip(cluster["groups"], resized, strict=True)
        cluster["groups"] = [{**group, "nodes": size} for group, size in groups]


def _get_group_nodes(cluster: Any) -> list[int]:
    """Return the nodes of each group of an unvalidated table; empty if any are invalid."""
    groups = cluster.get("groups") if isinstance(cluster, Mapping) else None
    if not isinstance(groups, list | tuple):
        return []
    sizes = [group.get("nodes") for group in groups if isinstance(group, Mapping)]
    valid_sizes = [size for size in sizes if type(size) is int and size >= 0]
    return valid_sizes if len(valid_sizes) == len(groups) else []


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
    if "gpus" in cluster and not {"cluster.gpus", "cluster.gpus_per_node"}.isdisjoint(keys):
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
