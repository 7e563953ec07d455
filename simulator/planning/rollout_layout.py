"""Derive what `[rollout]` implies for the trainer: its GPUs and its sequence length."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil, lcm
from typing import Any

from rehearsal.simulator.planning.sites import count_sites
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.tables.parallelism import ParallelismSection
from rehearsal.simulator.planning.tables.rollout import RolloutSection

_TENSOR_CORE_ROWS = 8


def find_trainer_size(cluster: ClusterSection, rollout: RolloutSection) -> tuple[int, int] | None:
    """Return the trainer's nodes and GPUs per node, or None if `rollout.gpus` is no valid split.

    Generators take the last sites, if there are several, or else the last nodes or, failing that,
    the last GPUs of every node.
    """
    nodes, per_node, gpus = cluster.nodes, cluster.devices_per_node, rollout.gpus
    num_sites = count_sites(cluster)
    if gpus >= cluster.num_devices or (num_sites > 1 and gpus * num_sites % cluster.num_devices):
        return None
    if gpus % per_node == 0:
        return nodes - gpus // per_node, per_node
    return (nodes, per_node - gpus // nodes) if gpus % nodes == 0 else None


def list_generator_gpu_counts(cluster: ClusterSection) -> list[int]:
    """Return the values of `rollout.gpus` above 0; nodes are shared only for a finer split."""
    nodes, per_node, num_sites = cluster.nodes, cluster.devices_per_node, count_sites(cluster)
    units = [per_node, nodes] if nodes < per_node else [per_node]
    if num_sites > 1:
        units = [cluster.num_devices // num_sites]
    return sorted({count for unit in units for count in range(unit, cluster.num_devices, unit)})


def trainer_cluster(cluster: ClusterSection, rollout: RolloutSection | None) -> ClusterSection:
    """Return the cluster without the GPUs that only generate, for sizing the parallel layout."""
    size = find_trainer_size(cluster, rollout) if rollout and rollout.gpus else None
    if size is None:
        return cluster
    num_sites = max(count_sites(cluster) * size[0] // cluster.nodes, 1)
    sites = cluster.sites and cluster.sites.with_derived(count=num_sites)
    return cluster.with_derived(nodes=size[0], devices_per_node=size[1], sites=sites)


def round_up_tokens(tokens: float, parallelism: ParallelismSection) -> int:
    """Round a sequence length up, so that context and sequence parallelism can divide it."""
    multiple = lcm(_TENSOR_CORE_ROWS, 2 * parallelism.context * parallelism.tensor)
    return multiple * ceil(tokens / multiple)


def with_rollout_length(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Default `model.sequence_length` to the longest sample, without marking it as user-set."""
    rollout, model = sections.get("rollout"), sections.get("model")
    if rollout is None or model is None or "sequence_length" in model.model_fields_set:
        return dict(sections)
    parallelism = sections.get("parallelism") or ParallelismSection()
    length = round_up_tokens(rollout.max_sample_length, parallelism)
    return {**sections, "model": model.with_derived(sequence_length=length)}
