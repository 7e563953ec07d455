"""The what-if sliders: one prediction for each combination of their values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from math import prod
from typing import Any

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.output.html_page.sensitivity import (
    CLOUD_GPUS,
    candidate_links,
    get_plan_value,
    key_label,
)
from rehearsal.simulator.output.reporting.labels import cluster_noun, format_verdict
from rehearsal.simulator.output.reporting.run_budget import format_totals
from rehearsal.simulator.output.reporting.table_formatting import format_rate
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.overrides import format_set_options
from rehearsal.simulator.planning.variants import Variant
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, format_settings
from rehearsal.simulator.prediction.training_run.run_cost import estimate_run_cost
from rehearsal.simulator.prediction.training_run.run_range import estimate_run_range
from rehearsal.units import (
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

_MIN_SLIDER_VALUES = 2


@dataclass(frozen=True, slots=True)
class Slider:
    """A dotted plan key and its selectable values, which include the plan's value."""

    key: str
    values: tuple[Any, ...]


@dataclass(frozen=True, slots=True)
class SliderGrid:
    """The what-if sliders and the predicted metrics for every combination of their values.

    Fields:
        initial_positions: Index of the plan's own value in each slider.
        cells: Per combination, one text per metric, then a remark with the verdict and overrides.
        left_out: The keys that would have a slider if the plan were faster to simulate.
    """

    sliders: tuple[Slider, ...]
    initial_positions: tuple[int, ...]
    metric_names: tuple[str, ...]
    cells: tuple[tuple[str, ...], ...]
    left_out: tuple[str, ...]


def choose_sliders(plan: ResolvedPlan, max_combinations: int) -> tuple[Slider, ...]:
    """Choose the plan keys that get a slider, with at most `max_combinations` in total."""
    sliders: list[Slider] = []
    for key, values in _iter_slider_values(plan):
        num_combinations = len(values) * prod(len(slider.values) for slider in sliders)
        if len(values) >= _MIN_SLIDER_VALUES and num_combinations <= max_combinations:
            sliders.append(Slider(key, values))
    return tuple(sliders)


def _iter_slider_values(plan: ResolvedPlan) -> Iterator[tuple[str, tuple[Any, ...]]]:
    cluster = plan.cluster
    parallelism = plan.parallelism
    yield "cluster.nodes", _nearby_values(cluster.nodes)
    if get_plan_value(plan, "cluster.device") in CLOUD_GPUS and not plan.cluster.groups:
        yield "cluster.device", CLOUD_GPUS
    yield "cluster.network.link", candidate_links(plan)
    if plan.world_size > 1 and plan.built_model.supports_tensor_parallel:
        yield "parallelism.tensor", _nearby_values(parallelism.tensor)
    if plan.batch.global_ > 1:
        yield "batch.micro", _nearby_values(plan.batch.micro)


def _nearby_values(value: int) -> tuple[int, ...]:
    """Return half of `value` if that is an integer, then 1, 2 and 4 times `value`."""
    multiples = (value, 2 * value, 4 * value)
    return (value // 2, *multiples) if value % 2 == 0 else multiples


def list_slider_variants(plan: ResolvedPlan, sliders: Sequence[Slider]) -> list[Variant]:
    """Return a variant per combination of slider values, last slider fastest."""
    variants = []
    for values in product(*(slider.values for slider in sliders)):
        changes = {
            slider.key: value
            for slider, value in zip(sliders, values, strict=True)
            if value != get_plan_value(plan, slider.key)
        }
        variants.append(Variant(changes, format_settings(changes)))
    return variants


def build_slider_grid(
    plan: ResolvedPlan,
    sliders: tuple[Slider, ...],
    points: Sequence[SweepPoint],
    left_out: tuple[str, ...],
) -> SliderGrid:
    """Build the `SliderGrid` from the predictions for `list_slider_variants`, in order."""
    metric_names = ["step time", "throughput", f"peak memory per {cluster_noun(plan.cluster)}"]
    if plan.has_run_budget:
        metric_names += ["full run", "cost", "budget"]
    return SliderGrid(
        sliders=sliders,
        initial_positions=tuple(
            slider.values.index(get_plan_value(plan, slider.key)) for slider in sliders
        ),
        metric_names=tuple(metric_names),
        cells=tuple(
            _format_variant_metrics(point, len(metric_names), _format_remarks(plan, sliders, point))
            for point in points
        ),
        left_out=left_out,
    )


def _format_remarks(plan: ResolvedPlan, sliders: Sequence[Slider], point: SweepPoint) -> str:
    """Name a variant's overrides, and each unmoved slider whose default has changed with them."""
    overrides = point.settings
    remarks = [format_set_options(overrides)] if overrides else []
    for key in (slider.key for slider in sliders if slider.key not in overrides):
        value = point.plan and get_plan_value(freeze_plan(point.plan), key)
        if value not in {None, get_plan_value(plan, key)}:
            remarks.append(f"the {key_label(key)} becomes {value}")
    return "; ".join(remarks)


def _format_variant_metrics(point: SweepPoint, num_metrics: int, remark: str) -> tuple[str, ...]:
    """Format a plan variant's step time, throughput, memory, cost and budget, then its verdict."""
    metrics = point.measures
    plan = point.plan
    if metrics is None or plan is None or point.status == "cannot_launch":
        return (*["–"] * num_metrics, f"cannot run: {point.reason}")
    if metrics.memory_verdict != "yes":
        verdict = format_verdict(metrics.memory_verdict, is_oom=not point.is_feasible)
        remark = f"{verdict}; {remark}".removesuffix("; ")
    about = "about " if metrics.is_estimate else ""
    metric_texts = [
        about + format_quantity(metrics.step_time_s, "s"),
        f"{about}{format_rate(metrics.samples_per_s)} samples/s",
        format_memory(metrics.memory_peak_bytes),
    ]
    if plan.has_run_budget:
        try:
            # A point's plan has its choices.
            cost = estimate_run_cost(freeze_plan(plan), metrics.step_time_s)
        except Infeasible as error:
            return (*metric_texts, "–", "–", "–", str(error))
        money = "unknown" if cost.money is None else about + format_dollars(cost.money)
        metric_texts += [about + format_duration(cost.time_s), money]
        run = estimate_run_range(
            metrics.whole_uncertainty, cost.time_s, cost.money, cost.reservation_s
        )
        metric_texts.append(about + format_totals(run.duration_budget_s, run.cost_budget_usd))
    return (*metric_texts, remark)
