"""Find the smallest layout that keeps each kind of parallelism and the scheme."""

from __future__ import annotations

from typing import Any

from rehearsal.calibration.torch_engine.async_training.worker_plans import devices_per_worker
from rehearsal.simulator.planning.plan import Plan

KeyOverrides = dict[str, Any]
"""Plan values by dotted key; None removes a key."""

_PARALLEL_SIZE_KEYS = ("tensor", "pipeline", "context", "expert", "virtual_stages")
_SCHEME_LIMITS = {
    **dict.fromkeys(("period", "global_period", "fragments", "groups"), 2),
    **dict.fromkeys(("n_push", "n_fetch", "softsync", "quorum", "bound"), 2),
    **dict.fromkeys(("prefetch", "overlap_steps", "backups", "backup_portions"), 1),
}
_WORK_ITEMS_PER_WORKER = 4


def shrink_layout(plan: Plan, max_workers: int) -> KeyOverrides:
    """Return the smallest layout that keeps each kind of parallelism and the scheme."""
    parallelism, sync = plan.parallelism, plan.synchronization
    sizes = {name: min(getattr(parallelism, name), 2) for name in _PARALLEL_SIZE_KEYS}
    ranks_per_replica = sizes["tensor"] * sizes["pipeline"] * sizes["context"]
    overrides: KeyOverrides = {f"parallelism.{name}": size for name, size in sizes.items()}
    if sync.spec.has_independent_workers:
        num_workers, ranks_per_worker = _shrink_workers(plan, max_workers)
        dp_size = num_workers * ranks_per_worker
        num_nodes = num_workers if plan.cluster.nodes > 1 else 1
        overrides |= _shrink_scheme(plan, num_workers)
    elif sync.scheme != "all-reduce" or sync.compression_between_nodes:
        num_nodes = min(plan.cluster.nodes, parallelism.data, max_workers)  # reduces in two levels
        dp_size = num_nodes * min(max(parallelism.data // plan.cluster.nodes, 1), 2)
        overrides |= _shrink_scheme(plan, dp_size)
    else:
        is_hsdp = parallelism.zero > 0 and 1 < parallelism.shard < parallelism.num_replicas
        needs_2d_mesh = is_hsdp and sizes["context"] == 1
        num_nodes = 1
        dp_size = min(parallelism.data, 2 * max_workers if needs_2d_mesh else max_workers)
    if plan.is_written("parallelism.shard"):
        is_fully_sharded = parallelism.shard == parallelism.num_replicas
        overrides["parallelism.shard"] = None if is_fully_sharded else min(parallelism.shard, 2)
    if parallelism.pipeline > 1:
        overrides["parallelism.stages"] = None
    return overrides | {
        "parallelism.data": dp_size,
        "cluster.nodes": num_nodes,
        "cluster.devices_per_node": dp_size * ranks_per_replica // num_nodes,
    }


def _shrink_workers(plan: Plan, max_workers: int) -> tuple[int, int]:
    """Return the asynchronous workers, and the DP ranks or threads of each."""
    sync, dp_size = plan.synchronization, plan.parallelism.data
    num_workers = sync.workers or dp_size
    if sync.scheme == "hogwild":  # every core is a worker
        return max_workers, 1
    if sync.threads:
        return min(num_workers, max_workers), 2
    num_groups = sync.groups or 1
    worker_limit = 2 * max_workers if 1 < num_groups < num_workers else max_workers
    ranks_per_worker = min(dp_size // num_workers, 2) if devices_per_worker(plan) > 1 else 1
    return min(num_workers, worker_limit), ranks_per_worker


def _shrink_scheme(plan: Plan, num_workers: int) -> KeyOverrides:
    """Return overrides for shorter periods and fewer servers."""
    sync = plan.synchronization
    num_servers = min(sync.servers or 2, 2)
    limits = _SCHEME_LIMITS | {
        "workers": num_workers,
        "servers": num_servers,
        "portions": _WORK_ITEMS_PER_WORKER * num_workers,
    }
    overrides = {
        name: limit
        for name, limit in limits.items()
        if name in sync.model_fields_set and (getattr(sync, name) or 0) > limit
    }
    if sync.scheme == "project-adam":
        overrides["copies"] = min(sync.copies, num_servers)
    return {f"synchronization.{name}": value for name, value in overrides.items()}
