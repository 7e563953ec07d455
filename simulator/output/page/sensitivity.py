"""Sensitivity analysis: the effect of single plan changes on the step time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import log
from typing import Any

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.sharding import overrides_for_zero_stage
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.sweeping.methods import PredictionMethod
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointRequest
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies import catalogue
from rehearsal.topologies.units import Ratio

CLOUD_GPUS = ("a100-sxm4-80gb", "h100-sxm5-80gb", "h200-sxm-141gb", "b200-sxm-180gb")
"""Interchangeable GPUs: each comes in nodes of eight and has a known price."""

_SCALED_KEYS = (
    *("cluster.nodes", "parallelism.tensor", "parallelism.pipeline"),
    *("batch.micro", "batch.global", "cluster.network.adapters_per_node"),
)
_CHOICES: dict[str, tuple[Any, ...]] = {
    "parallelism.recompute": ("none", "selective", "full"),
    "parallelism.sequence": (False, True),
    "parallelism.overlap_tensor": (False, True),
    "synchronization.overlap": (False, True),
    "training.precision": ("bf16", "fp8"),
}
_LABELS = {
    "batch.global": "global batch size",
    "batch.micro": "micro-batch size",
    "cluster.network.adapters_per_node": "NICs per node",
    "cluster.network.link": "network",
    "parallelism.overlap_tensor": "TP communication overlap",
    "parallelism.pipeline": "PP size",
    "parallelism.recompute": "activation checkpointing",
    "parallelism.sequence": "sequence parallelism",
    "parallelism.tensor": "TP size",
    "parallelism.zero": "ZeRO stage",
    "synchronization.overlap": "DP communication overlap",
}
_LINKS = ("ethernet-10", "ethernet-100", "infiniband-hdr", "infiniband-ndr")
# Overrides that unset derived keys, which would conflict with the change.
RESET_DP_SIZE = {"parallelism.data": None}
RESET_DEVICE_KEYS = {"cluster.fabric": None, "cluster.profile": None}
_MIN_RELATIVE_CHANGE: Ratio = 0.015  # smaller effects on the time are not shown


@dataclass(frozen=True, slots=True)
class Sensitivity:
    """The change in training time caused by changing one plan key.

    Fields:
        before, after: The formatted values of the key.
        time_change: Relative change in the time per sample.
        fits: Whether the changed plan fits in memory.
    """

    key: str
    before: str
    after: str
    time_change: Ratio
    fits: bool


def build_sensitivity_requests(
    plan: ResolvedPlan, method: PredictionMethod, max_requests: int
) -> list[PointRequest]:
    """Return up to `max_requests` prediction requests, each with one plan key changed."""
    requests = [
        PointRequest(plan.source, {key: value}, {**dependent_changes, key: value}, method, None)
        for key, value, dependent_changes in _iter_changes(plan)
        if value != get_plan_value(plan, key)
    ]
    return requests[:max_requests]


def _iter_changes(plan: ResolvedPlan) -> Iterator[tuple[str, Any, Mapping[str, Any]]]:
    """Yield `(plan key, new value, other overrides it needs)` for each change to try."""
    if get_plan_value(plan, "cluster.device") in CLOUD_GPUS:
        for device in reversed(CLOUD_GPUS):
            yield "cluster.device", device, RESET_DEVICE_KEYS
    for plan_key in _SCALED_KEYS:
        if value := get_plan_value(plan, plan_key):
            dependent_changes = {} if plan_key.startswith("batch") else RESET_DP_SIZE
            yield plan_key, 2 * value, dependent_changes
            yield plan_key, value // 2 or value, dependent_changes
    if links := candidate_links(plan):
        index = links.index(get_plan_value(plan, "cluster.network.link"))
        for link in links[max(index - 1, 0) : index + 2]:
            yield "cluster.network.link", link, {}
    yield from (
        (plan_key, choice, {}) for plan_key, values in _CHOICES.items() for choice in values
    )
    if plan.parallelism.pipeline == 1:
        for zero_stage in range(4):
            yield (
                "parallelism.zero",
                zero_stage,
                overrides_for_zero_stage(plan.parallelism, zero_stage),
            )


def candidate_links(plan: ResolvedPlan) -> tuple[str, ...]:
    """Return the inter-node link types to try, slowest first."""
    network = plan.cluster.network
    if network is None or network.bandwidth is not None or plan.cluster.nodes == 1:
        return ()
    links = {*_LINKS, network.link}
    return tuple(sorted(links, key=lambda link: (catalogue.get_link(link).bandwidth, link)))


def key_label(key: str) -> str:
    """Return the human-readable label of a plan key in the HTML report.

    >>> key_label("cluster.network.adapters_per_node"), key_label("cluster.nodes")
    ('NICs per node', 'nodes')
    """
    return _LABELS.get(key, key.rpartition(".")[2])


def get_plan_value(plan: ResolvedPlan, key: str) -> Any:
    """Return the value of a dotted plan key, or None if the plan lacks its section."""
    if key == "cluster.device":
        return plan.built_cluster.device.name  # the canonical catalogue name
    value: Any = plan
    for name in key.split("."):
        value = getattr(value, "global_" if name == "global" else name, None)
    return value


def rank_sensitivities(
    result: Prediction, points: Sequence[SweepPoint], max_keys: int
) -> list[Sensitivity]:
    """Return the `max_keys` plan keys that change the time most, with one new value each.

    `points` are the results of `build_sensitivity_requests`.
    """
    best_by_key: dict[str, Sensitivity] = {}
    for point in points:
        if point.measures is None:
            continue
        ((key, value),) = point.settings.items()
        old_value = get_plan_value(get_resolved_plan(result), key)
        time_change = result.samples_per_s / point.measures.samples_per_s - 1
        sensitivity = Sensitivity(
            key, _format_value(old_value), _format_value(value), time_change, point.is_feasible
        )
        incumbent = best_by_key.get(key)
        if abs(time_change) >= _MIN_RELATIVE_CHANGE and (
            incumbent is None or _preference_key(sensitivity) > _preference_key(incumbent)
        ):
            best_by_key[key] = sensitivity
    return sorted(best_by_key.values(), key=_magnitude_sort_key, reverse=True)[:max_keys]


def _magnitude_sort_key(sensitivity: Sensitivity) -> tuple[bool, float]:
    """Rank changes that fit in memory first, then by the absolute log of the time ratio."""
    return sensitivity.fits, abs(log(1 + sensitivity.time_change))


def _preference_key(sensitivity: Sensitivity) -> tuple[bool, bool, float]:
    """Rank the new values of one plan key: those that fit, then those that save time."""
    return sensitivity.fits, sensitivity.time_change < 0, abs(log(1 + sensitivity.time_change))


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:,}" if isinstance(value, int) else str(value)
