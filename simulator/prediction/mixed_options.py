"""The choices where GPUs wait for slower ones: to balance the work, or to use the fastest alone.

Each is a set of overrides, so its prediction is what `--set` gives.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd
from typing import Any, NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    format_node_kinds,
    list_node_kinds,
)
from rehearsal.simulator.planning.hardware.replica_classes import find_replica_classes
from rehearsal.simulator.planning.libraries.launchable_splits import list_launchable_balances
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.proposals import Outcome, predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.step.unequal_nodes import rank_devices_by_speed
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

STAGE_BALANCE_KEY = "parallelism.balance"
_STAGES_KEY = "parallelism.stages"
_MIN_STAGE_WAIT: Ratio = 0.05  # of the step; less is not worth a second prediction


class MixedOption(NamedTuple):
    """Overrides of a plan on unequal nodes, and their prediction."""

    overrides: dict[str, Any]
    outcome: Outcome

    def to_json(self) -> dict[str, Any]:
        """Return the overrides, the step time and the memory verdict."""
        return {
            "overrides": self.overrides,
            "step_time_s": self.outcome.step_time_s,
            "fits": self.outcome.prediction.fits,
        }


def list_useful_balances(result: Prediction) -> list[str]:
    """Return the balance keys that are not yet "time", although stages or replicas differ."""
    plan = get_resolved_plan(result)
    keys = []
    has_uneven_stages = result.breakdown.uneven_stages_s >= _MIN_STAGE_WAIT * result.step_time_s
    takes_turns = plan.parallelism.schedule == "naive"  # the stages' times add up in any split
    if has_uneven_stages and not takes_turns and plan.parallelism.balance != "time":
        keys.append(STAGE_BALANCE_KEY)
    if not plan.cluster.has_unequal_nodes:
        return keys
    # Under a relaxed scheme, each worker balances its own GPUs.
    steps = result.run.worker_plans if result.run else (plan,)
    for step in steps:
        classes = find_replica_classes(step)
        stages_differ = any(len(set(replicas.kinds)) > 1 for replicas in classes)
        if plan.parallelism.balance != "time" and stages_differ:
            keys.append(STAGE_BALANCE_KEY)
        if plan.batch.balance != "time" and len(classes) > 1:
            keys.append(BATCH_BALANCE_KEY)
    return list(dict.fromkeys(keys))


def has_unequal_lockstep(result: Prediction) -> bool:
    """Return whether a pipeline stage has several kinds of node that run in lockstep."""
    classes = find_replica_classes(get_resolved_plan(result))
    return any(len(shares) > 1 for replicas in classes for shares in replicas.kinds)


def predict_balanced(result: Prediction) -> MixedOption | None:
    """Predict a plan with every useful balance that its library can launch; None without any."""
    launchable = list_launchable_balances(result.plan)
    overrides: dict[str, Any] = {k: "time" for k in list_useful_balances(result) if k in launchable}
    if STAGE_BALANCE_KEY in overrides and result.plan.parallelism.stages:
        overrides[_STAGES_KEY] = None
    return _predict_first(result, iter([overrides])) if overrides else None


def find_fastest_device(plan: ResolvedPlan) -> str | None:
    """Return the fastest GPU type of a plan; None if it has only one."""
    fastest, *others = rank_devices_by_speed(plan)
    return fastest if others else None


def keep_only_device(plan: Plan, device_name: str) -> dict[str, Any]:
    """Return the overrides of `[cluster]` that leave only the nodes of one GPU type."""
    cluster = plan.cluster
    if not cluster.stragglers:
        return {
            f"cluster.groups[{index}].nodes": 0
            for index, group in enumerate(cluster.groups)
            if group.nodes and catalogue.resolve_device_name(group.device) != device_name
        }
    kinds = [kind for kind in list_node_kinds(cluster) if kind.device == device_name]
    changes: dict[str, Any] = {"cluster.nodes": len(kinds), "cluster.stragglers": None}
    if set(kinds) != {NodeKind(device_name)}:
        changes["cluster.stragglers"] = format_node_kinds(kinds)
    if cluster.groups or catalogue.resolve_device_name(cluster.device) != device_name:
        changes["cluster.device"] = device_name
    return changes


def predict_alone(result: Prediction, device_name: str) -> MixedOption | None:
    """Predict the same batch on one GPU type; None if nothing like the layout is valid there."""
    return _predict_first(result, _iter_smaller_layouts(result.plan, device_name))


def _iter_smaller_layouts(plan: Plan, device_name: str) -> Iterator[dict[str, Any]]:
    """Yield the plan's layout on fewer GPUs: with fewer replicas, and then with fewer stages."""
    parallelism = plan.parallelism
    overrides = Variant(keep_only_device(plan, device_name)).overrides(plan)
    for key in (_STAGES_KEY, "parallelism.data"):
        if plan.is_written(key):
            overrides[key] = None
    num_nodes = sum(kind.device == device_name for kind in list_node_kinds(plan.cluster))
    if plan.is_written("synchronization.workers") and plan.synchronization.workers:
        num_workers = plan.synchronization.workers * num_nodes // plan.cluster.nodes
        overrides["synchronization.workers"] = max(num_workers, 1)
    num_gpus = num_nodes * plan.cluster.gpus_per_node
    pp_size = gcd(parallelism.pipeline, num_gpus // (parallelism.tensor * parallelism.context))
    if pp_size != parallelism.pipeline:
        overrides["parallelism.pipeline"] = pp_size
    yield overrides
    # The layers or the batch may no longer divide evenly.
    launchable = list_launchable_balances(plan)
    for key in launchable:
        yield {**overrides, key: "time"}
    yield overrides | dict.fromkeys(launchable, "time")


def _predict_first(result: Prediction, candidates: Iterator[dict[str, Any]]) -> MixedOption | None:
    """Predict the first overrides that give a valid plan."""
    for overrides in candidates:
        try:
            outcome = predict_proposal(result, resolve_proposal(result, overrides))
        except RehearsalError:
            continue
        return MixedOption(overrides, outcome)
    return None
