"""Derive what `[rollout]` implies for the trainer: its GPUs, sequence length and token budget."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate
from math import ceil, lcm
from typing import Any

from rehearsal.simulator.planning.network.sites import count_sites, list_site_nodes
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection

_TENSOR_CORE_ROWS = 8


def find_trainer_size(cluster: ClusterSection, rollout: RolloutSection) -> tuple[int, int] | None:
    """Return the trainer's nodes and GPUs per node, or None if `rollout.gpus` is no valid split.

    Generators take the last sites, if there are several, or else the last nodes or, failing that,
    the last GPUs of every node.
    """
    nodes = cluster.nodes
    per_node = cluster.gpus_per_node
    gpus = rollout.gpus
    splits_site = count_sites(cluster) > 1 and gpus not in {0, *list_generator_gpu_counts(cluster)}
    if gpus >= cluster.num_devices or splits_site:
        return None
    if gpus % per_node == 0:
        return nodes - gpus // per_node, per_node
    return (nodes, per_node - gpus // nodes) if gpus % nodes == 0 else None


def list_generator_gpu_counts(cluster: ClusterSection) -> list[int]:
    """Return the values of `rollout.gpus` above 0; nodes are shared only for a finer split."""
    nodes = cluster.nodes
    per_node = cluster.gpus_per_node
    if count_sites(cluster) > 1:
        return [per_node * total for total in accumulate(list_site_nodes(cluster)[:0:-1])]
    units = [per_node, nodes] if nodes < per_node else [per_node]
    return sorted({count for unit in units for count in range(unit, cluster.num_devices, unit)})


def trainer_cluster(cluster: ClusterSection, rollout: RolloutSection | None) -> ClusterSection:
    """Return the cluster without the GPUs that only generate, for sizing the parallel layout."""
    size = find_trainer_size(cluster, rollout) if rollout and rollout.gpus else None
    if size is None:
        return cluster
    sites = None
    if cluster.sites:
        site_nodes = list_site_nodes(cluster)
        kept = site_nodes[: sum(end <= size[0] for end in accumulate(site_nodes))] or size[:1]
        sites = cluster.sites.with_derived(count=len(kept), nodes=kept)
    return cluster.with_derived(nodes=size[0], gpus_per_node=size[1], sites=sites)


def get_token_budget(batch: BatchSection, sequence_length: int) -> int | None:
    """Return the most tokens of a packed micro-batch, or None if `batch.micro` counts samples."""
    if batch.max_tokens:
        return max(batch.max_tokens, sequence_length)
    is_packed = batch.padding == "packed" or not (
        batch.padding or "micro" in batch.model_fields_set
    )
    return batch.micro * sequence_length if is_packed else None


def round_up_tokens(tokens: float, parallelism: ParallelismSection) -> int:
    """Round a sequence length up, so that context and sequence parallelism can divide it."""
    multiple = lcm(_TENSOR_CORE_ROWS, 2 * parallelism.context * parallelism.tensor)
    return multiple * ceil(tokens / multiple)


def with_rollout_length(sections: Mapping[str, Any]) -> dict[str, Any]:
    """Default `model.sequence_length` to the longest sample, without marking it as user-set."""
    rollout = sections.get("rollout")
    model = sections.get("model")
    if rollout is None or model is None or "sequence_length" in model.model_fields_set:
        return dict(sections)
    parallelism = sections.get("parallelism") or ParallelismSection()
    length = round_up_tokens(rollout.max_sample_length, parallelism)
    return {**sections, "model": model.with_derived(sequence_length=length)}
