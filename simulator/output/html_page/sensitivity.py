"""Sensitivity analysis: the effect of single plan changes on the step time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import log
from typing import Any

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.results.prediction import (
    Prediction,
    get_resolved_plan,
    list_worker_choices,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

CLOUD_GPUS = ("a100-sxm4-80gb", "h100-sxm5-80gb", "h200-sxm-141gb", "b200-sxm-180gb")
"""Interchangeable GPUs: each comes in nodes of eight and has a known price."""

_SCALED_KEYS = (
    *("cluster.nodes", "parallelism.tensor", "parallelism.pipeline"),
    *("batch.micro", "batch.global", "cluster.network.nics_per_node"),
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
    "cluster.network.nics_per_node": "NICs per node",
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
_MIN_RELATIVE_CHANGE: Ratio = 0.015  # smaller effects on the time are not shown


@dataclass(frozen=True, slots=True)
class Sensitivity:
    """The change in training time caused by changing one plan key.

    Fields:
        before, after: The formatted values of the key; `after` also has any further overrides.
        time_change: Relative change in the time per sample.
        fits: Whether the changed plan fits in memory.
    """

    label: str
    before: str
    after: str
    time_change: Ratio
    fits: bool
    is_estimate: bool = False

    @property
    def log_change(self) -> float:
        """The log of the time ratio, on which halving and doubling are equally large."""
        return log(1 + self.time_change)


def list_single_changes(plan: ResolvedPlan, max_variants: int) -> list[Variant]:
    """Return up to `max_variants` variants, each with one plan key changed."""
    variants = [
        Variant({key: value}, key_label(key))
        for key, values in _iter_values_to_try(plan)
        for value in values
        if value != get_plan_value(plan, key)
    ]
    return variants[:max_variants]


def _iter_values_to_try(plan: ResolvedPlan) -> Iterator[tuple[str, Iterable[Any]]]:
    if get_plan_value(plan, "cluster.device") in CLOUD_GPUS and not plan.cluster.groups:
        yield "cluster.device", reversed(CLOUD_GPUS)
    for key in _SCALED_KEYS:
        if value := get_plan_value(plan, key):
            yield key, (2 * value, value // 2 or value)
    if links := candidate_links(plan):
        index = links.index(get_plan_value(plan, "cluster.network.link"))
        yield "cluster.network.link", links[max(index - 1, 0) : index + 2]
    yield from _CHOICES.items()
    if plan.parallelism.pipeline == 1:
        yield "parallelism.zero", range(4)


def candidate_links(plan: ResolvedPlan) -> tuple[str, ...]:
    """Return the inter-node link types to try, slowest first."""
    network = plan.cluster.network
    if network is None or network.bandwidth is not None or plan.cluster.nodes == 1:
        return ()
    links = {*_LINKS, network.link}
    return tuple(sorted(links, key=lambda link: (catalogue.get_link(link).bandwidth, link)))


def key_label(key: str) -> str:
    """Return the human-readable label of a plan key in the HTML report.

    >>> key_label("cluster.network.nics_per_node"), key_label("cluster.nodes")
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
    result: Prediction, points: Iterable[tuple[Variant, SweepPoint]], max_keys: int
) -> list[Sensitivity]:
    """Return the `max_keys` plan keys that change the time most, with one new value each.

    `points` are the variants of `list_single_changes` with their predictions. Changes that fit in
    memory come first. Among the values of one key, one that saves time is preferred.
    """
    choices = list_worker_choices(result)
    candidates_by_key: dict[str, list[Sensitivity]] = defaultdict(list)
    for variant, point in points:
        if point.measures is None:
            continue
        ((key, value),) = variant.changes.items()
        # Independent workers may have chosen another value than the whole plan has.
        before = _format_value(choices.get(key, get_plan_value(get_resolved_plan(result), key)))
        after = _format_value(value)
        if others := {k: v for k, v in point.settings.items() if k != key}:
            after += f", with {format_settings(others)}"
        time_change = result.samples_per_s / point.measures.samples_per_s - 1
        if abs(time_change) >= _MIN_RELATIVE_CHANGE:
            sensitivity = Sensitivity(
                variant.label,
                before,
                after,
                time_change,
                point.is_feasible,
                point.measures.is_estimate,
            )
            candidates_by_key[key].append(sensitivity)
    best = (
        max(candidates, key=lambda s: (s.fits, s.time_change < 0, abs(s.log_change)))
        for candidates in candidates_by_key.values()
    )
    return sorted(best, key=lambda s: (s.fits, abs(s.log_change)), reverse=True)[:max_keys]


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    return f"{value:,}" if isinstance(value, int) else str(value)
