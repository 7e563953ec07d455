"""Predict the metrics of one sweep point, with an engine or a fast estimate."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.memory.oom_risk import risks_allocator_retries
from rehearsal.simulator.memory.quantized_loading import find_loading_oom
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.step_uncertainty import find_uncertainty
from rehearsal.simulator.prediction.intervals.workload_categories import has_measured_hardware
from rehearsal.simulator.prediction.launch_failures import list_launch_failures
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


def predict_metrics(
    plan: ResolvedPlan, method: PredictionMethod, *, has_uncertainty: bool = False
) -> PointMetrics:
    """Predict the metrics of a plan by the given method.

    Args:
        has_uncertainty: Whether it will be read. It is also found if that would be costly later.
    """
    if isinstance(method, FastEstimate):
        return with_run_figures(extract_metrics(estimate_step(plan) or predict(plan)), plan)
    if isinstance(method, Baseline):
        result, step_time, _ = method.predict(plan)
        metrics = extract_metrics(result).scale_times(step_time / result.step_time_s)
    elif isinstance(method, WithExchange):
        result = predict(plan, engine=method.engine)
        metrics = replace(extract_metrics(result), exchange=measure_exchange(result))
    else:
        result = predict(plan, engine=method)
        metrics = extract_metrics(result)
    if has_uncertainty or is_costly_to_repeat(plan):
        metrics = replace(metrics, uncertainty=find_uncertainty(result))
    return with_run_figures(metrics, plan)


def is_costly_to_repeat(plan: ResolvedPlan) -> bool:
    """Return whether a prediction routes messages or simulates many steps."""
    has_many_steps = plan.synchronization.spec.has_independent_workers or plan.source.rollout
    return bool(has_many_steps) or plan.cluster.has_graph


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
        reservation_s=cost.reservation_s,
        device_hours=cost.device_hours,
        price=cost.price,
    )
    return replace(metrics, run=run)


def extract_metrics(result: Prediction) -> PointMetrics:
    """Extract the metrics that a sweep keeps from a prediction; `with_ranges` adds the rest."""
    plan = get_resolved_plan(result)
    has_tokens = result.job.model.tokens_per_sample > 1
    return PointMetrics(
        devices=result.world_size,
        step_time_s=result.step_time_s,
        imbalance=find_imbalance(result),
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
        launch_issues=tuple(list_launch_failures(plan)),
        allocator_retry_risk=risks_allocator_retries(
            get_memory_plan(result), get_peak_verdict(result)
        ),
        loading_oom_bytes=find_loading_oom(get_memory_plan(result)),
        worker_choices=tuple(list_worker_choices(result).items()),
        work_split=plan.work_split,
        cross_site_bytes=count_cross_site_bytes(result),
        has_measured_rates=has_measured_hardware(result.cluster, result.job.profile),
    )
