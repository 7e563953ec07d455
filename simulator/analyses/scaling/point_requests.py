"""Turn the swept values of a point into the overrides of its plan."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from rehearsal.simulator.analyses.named_variants import (
    expand_variant,
    list_point_overrides,
)
from rehearsal.simulator.analyses.one_node_baseline import (
    list_weak_scaling_rates,
)
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import apply_overrides, overrides_from_mapping
from rehearsal.simulator.planning.text.size_overrides import count_nodes
from rehearsal.simulator.planning.variants import (
    BATCH_KEY,
    GPUS_KEY,
    GROUPS_KEY,
)
from rehearsal.simulator.prediction.sweeping.methods import PredictionMethod
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    ALL_PARTS,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint


def build_request(
    plan: Plan,
    settings: Mapping[str, Any],
    method: PredictionMethod,
    eager_parts: Sequence[str],
    *,
    weak: bool,
) -> PointRequest | SweepPoint:
    """Return the prediction request for a sweep point, or the point itself if it is invalid."""
    changes = list_point_overrides(plan, settings)
    num_devices = _num_devices(plan, changes)
    if weak and num_devices is not None:
        for key, per_device in list_weak_scaling_rates(plan, expand_variant(settings)).items():
            if (per_device * num_devices).denominator != 1:
                amount = f"{per_device} samples" if key == BATCH_KEY else per_device
                problem = f"{amount} per GPU x {num_devices} GPUs is not an integer"
                return SweepPoint(
                    settings=settings,
                    devices=num_devices,
                    plan=None,
                    status="invalid",
                    issues=(PlanIssue(key, problem),),
                )
            changes[key] = int(per_device * num_devices)
    return PointRequest(plan, settings, changes, method, num_devices, ALL_PARTS, eager_parts)


def list_overrides(plan: Plan, settings: Mapping[str, Any], *, weak: bool) -> Mapping[str, Any]:
    """Return all overrides that give the plan of a sweep point."""
    request = build_request(plan, settings, "event", (), weak=weak)
    if isinstance(request, PointRequest):
        return request.changes
    return list_point_overrides(plan, settings)


def _num_devices(plan: Plan, settings: Mapping[str, Any]) -> int | None:
    """Return the device count of a point, or None if its settings are invalid."""
    has_new_nodes = any(settings.get(key) for key in ("cluster.nodes", "cluster.sites.nodes"))
    group_changes = {key: settings[key] for key in settings if key.startswith(GROUPS_KEY)}
    is_resized = has_new_nodes or any(value is not None for value in group_changes.values())
    num_gpus = settings.get(GPUS_KEY, None if is_resized else plan.cluster.gpus)
    if num_gpus is not None:
        return num_gpus if isinstance(num_gpus, int) and num_gpus > 0 else None
    num_nodes = plan.cluster.nodes
    if group_changes:
        tables = {"cluster": plan.cluster.model_dump(include={"groups"})}
        tables, issues = apply_overrides(tables, overrides_from_mapping(group_changes))
        num_nodes = 0 if issues else count_nodes(tables["cluster"])
    with suppress(KeyError, TypeError):
        num_nodes = sum(settings["cluster.sites.nodes"])
    num_nodes = settings.get("cluster.nodes", num_nodes)
    gpus_per_node = settings.get("cluster.gpus_per_node", plan.cluster.node_size)
    if not (isinstance(num_nodes, int) and isinstance(gpus_per_node, int)):
        return None
    return num_nodes * gpus_per_node if min(num_nodes, gpus_per_node) > 0 else None
