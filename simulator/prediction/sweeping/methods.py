"""Predict the metrics of one sweep point, with an engine or a fast estimate."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import nan
from typing import NamedTuple

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.memory.oom_risk import risks_allocator_retries
from rehearsal.simulator.memory.quantized_loading import find_loading_oom
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.offload_range import (
    find_offload_range,
    offloads_to_unmeasured_host,
)
from rehearsal.simulator.prediction.intervals.published import needs_further_steps
from rehearsal.simulator.prediction.intervals.step_time_bound import compute_wire_time
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import (
    NO_RANGE,
    find_transfer_ranges,
)
from rehearsal.simulator.prediction.intervals.workload_categories import has_measured_hardware
from rehearsal.simulator.prediction.outdated_fit import cover_misses
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import Baseline
from rehearsal.simulator.prediction.results.fast_step_estimate import estimate_step
from rehearsal.simulator.prediction.results.flops_utilization import model_flop
from rehearsal.simulator.prediction.results.prediction import (
    Engine,
    Prediction,
    count_cross_site_bytes,
    get_memory_plan,
    get_memory_verdict,
    get_peak_verdict,
    get_resolved_plan,
    list_worker_choices,
)
from rehearsal.simulator.prediction.results.rescaling import find_unexplained_ratio
from rehearsal.simulator.prediction.results.worker_balance import find_imbalance
from rehearsal.simulator.prediction.sweeping.exchange_measurement import measure_exchange
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, RunFigures
from rehearsal.simulator.prediction.training_run.price_and_power import list_unpriced_devices
from rehearsal.simulator.prediction.training_run.run_cost import estimate_run_cost


@dataclass(frozen=True, slots=True)
class FastEstimate:
    """A prediction method that ignores link contention on graphs, to choose what to simulate."""


class WithExchange(NamedTuple):
    """A prediction method that also measures the `Exchange`."""

    engine: Engine


PredictionMethod = Engine | FastEstimate | Baseline | WithExchange


def predict_metrics(plan: ResolvedPlan, method: PredictionMethod) -> PointMetrics:
    """Predict the metrics of a plan by the given method."""
    if isinstance(method, FastEstimate):
        metrics = extract_metrics(estimate_step(plan) or predict(plan))
    elif isinstance(method, Baseline):
        result, step_time, _ = method.predict(plan)
        metrics = extract_metrics(result).scale_times(step_time / result.step_time_s)
    elif isinstance(method, WithExchange):
        result = predict(plan, engine=method.engine)
        metrics = replace(extract_metrics(result), exchange=measure_exchange(result))
    else:
        metrics = extract_metrics(predict(plan, engine=method))
    return with_run_figures(metrics, plan)


def with_run_figures(metrics: PointMetrics, plan: ResolvedPlan) -> PointMetrics:
    """Add the duration, cost and goodput of the whole run, if the plan has a `[run]`."""
    if not plan.has_run_budget:
        return metrics
    try:
        cost = estimate_run_cost(plan, metrics.step_time_s, metrics.breakdown.compute_s)
    except Infeasible as error:
        return replace(metrics, run=RunFigures(run_note=str(error)))
    note = ""
    if cost.money is None:
        names = ", ".join(list_unpriced_devices(plan.source))
        note = f"no price is known for {names}: set run.price, or add it to [run.prices]"
    run = RunFigures(
        duration_s=cost.time_s,
        cost_usd=cost.money,
        goodput=cost.goodput,
        energy_j=cost.energy_j,
        run_note=note,
    )
    return replace(metrics, run=run)


def _has_costly_offload_range(plan: ResolvedPlan) -> bool:
    """Return whether that range takes further predictions, and so waits until it is read."""
    return not (plan.simulates_workers or plan.source.rollout) and offloads_to_unmeasured_host(plan)


def extract_metrics(result: Prediction) -> PointMetrics:
    """Extract the metrics that a sweep keeps from a prediction; `with_ranges` adds the rest."""
    plan = get_resolved_plan(result)
    has_tokens = result.job.model.tokens_per_sample > 1
    interval = (nan, nan)
    wire_share = 0.0
    if needs_further_steps(plan):
        wire_share = compute_wire_time(result) / result.step_time_s
    else:
        interval = cover_misses(result.interval_s, result.step_time_s, plan.cluster, plan.source)
    return PointMetrics(
        devices=result.world_size,
        step_time_s=result.step_time_s,
        interval_s=interval,
        wire_share=wire_share,
        imbalance=find_imbalance(result),
        host_ratios=NO_RANGE if find_transfer_ranges(plan) == (NO_RANGE, NO_RANGE) else None,
        offload_ratios=None if _has_costly_offload_range(plan) else find_offload_range(result),
        unexplained_ratio=find_unexplained_ratio(plan),
        samples_per_s=result.samples_per_s,
        tokens_per_s=result.tokens_per_s if has_tokens else None,
        sample_flop=result.rollout.sample_flop
        if result.rollout
        else model_flop(result.job) / result.job.plan.batch.global_,
        mfu=result.mfu,
        breakdown=result.breakdown,
        memory_peak_bytes=result.memory_peak_bytes,
        memory_capacity_bytes=result.memory_device.memory,
        is_estimate=result.job.cost_model.is_sampled,
        memory_verdict=result.fits,
        verdict_if_launched=get_memory_verdict(result),
        launch_problem=" | ".join(result.launch_problems),
        allocator_retry_risk=risks_allocator_retries(
            get_memory_plan(result), get_peak_verdict(result)
        ),
        loading_oom_bytes=find_loading_oom(get_memory_plan(result)),
        worker_choices=tuple(list_worker_choices(result).items()),
        work_split=plan.work_split,
        cross_site_bytes=count_cross_site_bytes(result),
        has_measured_rates=has_measured_hardware(result.cluster, result.job.profile),
    )
