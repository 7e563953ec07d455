"""Derive and check the parallel size that a plan writes as `"all"`.

That size takes the GPUs which the other sizes leave. DP is then 1, unless the plan states it or
needs more for its workers or its EP groups. An EP group is made of DP and CP ranks, so
`expert = "all"` includes their GPUs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import gcd, prod
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.network.sites import with_default_workers
from rehearsal.simulator.planning.post_training.rollout_layout import trainer_cluster
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.parallelism import ALL, ParallelismSection
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection


def with_all_size(sections: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the sections with a number for `"all"`; `check_all_size` says if it is not whole."""
    parallelism = sections.get("parallelism")
    cluster = sections.get("cluster")
    if not (parallelism and parallelism.written_sizes and cluster):
        return sections
    name = next(iter(parallelism.written_sizes))
    num_gpus = trainer_cluster(cluster, sections.get("rollout")).num_devices
    sync = with_default_workers(sections).get("synchronization")
    others = _list_other_sizes(name, parallelism, sync)
    size = max(num_gpus // prod(others.values()), 1)
    return {**sections, "parallelism": parallelism.with_derived(**{name: size})}


def check_all_size(
    parallelism: ParallelismSection,
    cluster: ClusterSection | None,
    sync: SynchronizationSection | None,
) -> Iterator[PlanIssue]:
    """Check that only one size is `"all"`, and that the others divide the GPUs that train."""
    *earlier_names, name = parallelism.written_sizes
    key = f"parallelism.{name}"
    if earlier_names:
        problem = f'{join_names([*earlier_names, name], "and")} are each "{ALL}"'
        hint = f'allowed: "{ALL}" for one size, and numbers for the others'
        related_keys = tuple(f"parallelism.{other}" for other in earlier_names)
        yield PlanIssue(key, problem, hint, related_keys=related_keys)
        return
    others = _list_other_sizes(name, parallelism, sync)
    num_taken = prod(others.values())
    if cluster and cluster.num_devices % num_taken:
        sizes = " x ".join(f"{other} = {size}" for other, size in others.items() if size > 1)
        problem = f'"{ALL}" takes the GPUs that the other sizes leave, but {sizes} does not divide'
        problem += f" the GPU count of {cluster.num_devices}"
        hint = f"allowed: a multiple of {num_taken} GPUs"
        yield PlanIssue(key, problem, hint, related_keys=("cluster.gpus", "cluster.nodes"))


def _list_other_sizes(
    name: str, parallelism: ParallelismSection, sync: SynchronizationSection | None
) -> dict[str, int]:
    """Return the sizes by which the GPU count is divided to give the size `name`."""
    sizes = {other: getattr(parallelism, other) for other in ("tensor", "pipeline", "context")}
    workers = sync.workers if sync else None
    if name == "expert":
        del sizes["context"]
        if parallelism.expert_tensor == 1:  # the TP ranks are then part of the EP group
            del sizes["tensor"]
        sizes["workers"] = workers or 1
    elif "data" in parallelism.model_fields_set:
        sizes["data"] = parallelism.data
    else:
        sizes["workers"] = workers or 1
        if name != "context":  # DP must supply the ranks that an EP group does not find in CP
            sizes["expert"] = _count_expert_replicas(name, parallelism)
    sizes.pop(name, None)
    return sizes


def _count_expert_replicas(name: str, parallelism: ParallelismSection) -> int:
    """Return the least DP size that holds an EP group, if TP or PP is `"all"`."""
    if name == "tensor" and parallelism.expert_tensor == 1:
        return 1  # the group is made of the TP ranks themselves
    num_ranks = parallelism.ep_replicas
    return num_ranks // gcd(num_ranks, parallelism.context)
