"""Derive per-worker plans for asynchronous schemes, and check what can be run."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

from rehearsal.calibration.backend.plan_support.plan_key_support import UNSUPPORTED_MESSAGE
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.node_devices import with_equal_nodes
from rehearsal.simulator.planning.network.worker_layout import (
    even_worker_layout,
    is_model_parallel,
    thread_worker_layout,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import list_fixed_sizes
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.workers.worker_steps import build_worker_plan
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context


def build_local_plan(global_plan: ResolvedPlan) -> ResolvedPlan:
    """Build the plan that each worker, or each of its threads, runs locally.

    Its `auto` values are resolved for that worker alone, as in the prediction.
    """
    scheme_bytes = 0.0
    if global_plan.source.automatic_keys and not global_plan.synchronization.has_threads:
        context = build_simulation_context(global_plan, engine="event", seed=0)
        scheme_bytes = context.median_step.job.resolved.scheme_bytes
    return resolve_plan(_derive_local_plan(global_plan.source), scheme_bytes=scheme_bytes)


def list_worker_plans(global_plan: ResolvedPlan) -> list[ResolvedPlan]:
    """Return the local plan of each independent worker, or a synchronous plan itself.

    On unequal nodes, each worker has its own split.
    """
    if not global_plan.synchronization.spec.has_independent_workers:
        return [global_plan]
    if global_plan.synchronization.has_threads or not global_plan.cluster.has_unequal_nodes:
        return [build_local_plan(global_plan)] * count_workers(global_plan)
    context = build_simulation_context(global_plan, engine="event", seed=0)
    return [step.job.resolved for step in context.worker_steps]


def check_workers_match(worker_plans: Sequence[ResolvedPlan]) -> None:
    """Raise `PlanError` if workers differ in more than how their replicas share the batch.

    Each device exchanges its parameters with the same device of the other workers.
    """
    if len(set(worker_plans)) == 1:
        return
    choices = [_list_choices(plan) for plan in dict.fromkeys(worker_plans)]
    for key in choices[0]:
        if len({each[key] for each in choices}) > 1:
            problem = (
                "workers on unequal nodes choose different values, but in real runs all workers"
                " must have the same layout"
            )
            hint = "set it"
            if key == "parallelism.stages":
                hint = "set it in place of parallelism.balance, or give all workers the same nodes"
            raise PlanError([PlanIssue(key, problem, hint)])


def _list_choices(plan: ResolvedPlan) -> dict[str, object]:
    return {
        "batch.micro": plan.batch.micro,
        "parallelism.zero": plan.parallelism.zero,
        "parallelism.shard": plan.parallelism.shard,
        "parallelism.recompute": plan.parallelism.recompute,
        "parallelism.stages": tuple(partition_plan(plan).layers_per_stage),
    }


def find_executed_split(plan: ResolvedPlan) -> WorkSplit:
    """Return a plan's uneven shares; under a relaxed scheme, those of all its workers' replicas."""
    if not plan.synchronization.spec.has_independent_workers:
        return find_uneven_split(plan)
    if plan.batch.balance == "even" and plan.parallelism.pipeline == 1:
        return WorkSplit()
    worker_plans = list_worker_plans(plan)
    splits = [find_uneven_split(each) for each in dict.fromkeys(worker_plans)]
    blocks = next((split.blocks_per_stage for split in splits if split.blocks_per_stage), None)
    if not any(split.microbatches for split in splits):
        return WorkSplit(blocks)
    counts = chain.from_iterable(each.microbatches_per_replica for each in worker_plans)
    return WorkSplit(blocks, tuple(counts))


def _derive_local_plan(global_plan: Plan) -> Plan:
    sync = global_plan.synchronization
    workers = even_worker_layout(global_plan.cluster, sync.workers or global_plan.parallelism.data)
    has_optimizer = SCHEMES[sync.implementation].has_optimizer
    local_plan = build_worker_plan(
        with_equal_nodes(global_plan), workers, has_optimizer=has_optimizer
    )
    return _derive_local_plan(local_plan) if sync.threads else local_plan


def with_fixed_period(global_plan: ResolvedPlan, period: int) -> ResolvedPlan:
    """Return the plan with `synchronization.period` fixed, keeping its resolved `auto` keys."""
    unresolved_plan = global_plan.source
    changes = {"synchronization.period": period, "synchronization.dynamic_steps": False}
    sync = unresolved_plan.replace(changes).synchronization
    return replace(global_plan, source=unresolved_plan.model_copy(update={"synchronization": sync}))


def threads_as_processes(global_plan: ResolvedPlan) -> ResolvedPlan:
    """Rewrite a HOGWILD-style plan so that each thread becomes a single-core device."""
    sync = global_plan.synchronization
    cluster = global_plan.built_cluster
    if not sync.has_threads:
        return global_plan
    changes: dict[str, Any] = {
        **list_fixed_sizes(global_plan.source),
        "cluster.gpus_per_node": thread_worker_layout(cluster).num_workers // cluster.num_nodes,
        "cluster.cores": 1,
        "cluster.fabric": "qpi",
        "parallelism.data": None,
    }
    if sync.threads:
        changes["synchronization.workers"] = count_workers(global_plan)
    return resolve_plan(global_plan.source.replace(changes))


def count_workers(global_plan: ResolvedPlan) -> int:
    """Return the number of workers, each of which may have several devices or threads."""
    return global_plan.synchronization.workers or global_plan.parallelism.data


def devices_per_worker(global_plan: ResolvedPlan) -> int:
    """Return the number of devices, or of threads, in one worker."""
    return global_plan.world_size // count_workers(global_plan)


def has_model_parallel_workers(global_plan: ResolvedPlan) -> bool:
    """Return whether a worker's devices shard the model or the sequence."""
    is_multi_device = (
        devices_per_worker(global_plan) > 1 and not global_plan.synchronization.threads
    )
    return is_multi_device and is_model_parallel(global_plan.parallelism)


def expendable_ranks(global_plan: ResolvedPlan) -> range:
    """Return the ranks of the workers whose death the run survives.

    In a multi-device worker, the death of any device ends the run.
    """
    sync = global_plan.synchronization
    is_fault_tolerant = sync.has_central_servers or sync.exchanges_in_background
    is_fault_tolerant = is_fault_tolerant and devices_per_worker(global_plan) == 1
    return range(global_plan.world_size if is_fault_tolerant else 0)


def async_plan_issues(global_plan: ResolvedPlan) -> Iterator[PlanIssue]:
    """Yield the features of an asynchronous plan that real runs do not support."""
    sync = global_plan.synchronization
    yield from _multi_device_issues(global_plan)
    num_servers = sync.servers or global_plan.cluster.nodes
    is_sharded = sync.has_central_servers and num_servers > 1
    if global_plan.training.optimizer == "lbfgs" and is_sharded and sync.scheme != "sandblaster":
        problem = f"L-BFGS sharded across {num_servers} asynchronous servers {UNSUPPORTED_MESSAGE}"
        hint = "set it to 1, use sandblaster, or choose another optimizer"
        involved_keys = ("training.optimizer",)
        yield PlanIssue("synchronization.servers", problem, hint, related_keys=involved_keys)
    if sync.by_layer:
        yield from _layerwise_issues(global_plan)
    if sync.spec.servers_run_gemms:
        yield from _project_adam_issues(global_plan)
    if sync.scheme == "gossip" and sync.prefetch:
        problem = f"overlapping the gossip exchange with the training step {UNSUPPORTED_MESSAGE}"
        yield PlanIssue("synchronization.prefetch", problem, "set it to 0")


def _multi_device_issues(global_plan: ResolvedPlan) -> Iterator[PlanIssue]:
    num_devices = devices_per_worker(global_plan)
    parallelism = global_plan.parallelism
    if num_devices == 1 or global_plan.synchronization.threads:
        return
    key = "synchronization.workers"
    sync = global_plan.synchronization
    is_central = sync.centre == "servers"
    is_supported = sync.spec.supports_multi_device_workers or sync.scheme == "sandblaster"
    if not (is_supported and is_central):
        problem = f"{sync.scheme} with {num_devices} devices per worker {UNSUPPORTED_MESSAGE}"
        yield PlanIssue(key, problem, "use one device per worker")
    is_sharded = has_model_parallel_workers(global_plan)
    conflicts = {
        "parallelism.layers": bool(parallelism.layers),
        "parallelism.zero": parallelism.zero == 2,
        "parallelism.context": parallelism.context > 1 and sync.scheme == "sandblaster",
        "synchronization.groups": is_sharded and sync.global_period > 1,
        "synchronization.compression": is_sharded and sync.compression is not None,
    }
    for plan_key in (plan_key for plan_key, is_used in conflicts.items() if is_used):
        problem = f"this setting in a worker of {num_devices} devices {UNSUPPORTED_MESSAGE}"
        hint = "use 0, 1 or 3" if plan_key == "parallelism.zero" else "remove it"
        yield PlanIssue(plan_key, problem, f"{hint}, or use one device per worker")


def _layerwise_issues(global_plan: ResolvedPlan) -> Iterator[PlanIssue]:
    sync = global_plan.synchronization
    key = "synchronization.by_layer"
    conflicts = {
        "multi-device workers": devices_per_worker(global_plan) > 1,
        "synchronous_share": sync.synchronous_share > 0,
        "global_period": sync.global_period > 1,
        "overlap_steps": sync.overlap_steps > 0,
        "L-BFGS": global_plan.training.optimizer == "lbfgs",
    }
    for feature_name in (feature_name for feature_name, is_used in conflicts.items() if is_used):
        problem = (
            f"layer-wise parameter averaging combined with {feature_name} {UNSUPPORTED_MESSAGE}"
        )
        yield PlanIssue(key, problem, "remove the key")


def _project_adam_issues(global_plan: ResolvedPlan) -> Iterator[PlanIssue]:
    model = global_plan.built_model
    if any(layer.tied_to is not None for layer in model.layers):
        problem = f"sending gradient factors for the tied weights of {model.name} "
        hint = "choose a model without tied weights"
        yield PlanIssue("synchronization.scheme", problem + UNSUPPORTED_MESSAGE, hint)
    if global_plan.parallelism.recompute != "none":
        problem = "sending gradient factors with activation checkpointing "
        yield PlanIssue("parallelism.recompute", problem + UNSUPPORTED_MESSAGE, 'set it to "none"')
