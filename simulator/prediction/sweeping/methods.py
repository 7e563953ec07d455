"""Predict the metrics of one sweep point, with an engine or a fast estimate."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import NamedTuple

from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.memory.oom_risk import risks_allocator_retries
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.budget.price_and_power import list_unpriced_devices
from rehearsal.simulator.prediction.budget.run_cost import estimate_run_cost
from rehearsal.simulator.prediction.intervals.draw_range import cover_draws_s, list_other_draws
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.intervals.shared_fabric import on_shared_fabric
from rehearsal.simulator.prediction.intervals.workload_categories import has_measured_hardware
from rehearsal.simulator.prediction.predict import MAX_OVERLAP, estimate_if_large, predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.flops_utilization import model_flop
from rehearsal.simulator.prediction.results.lazy_fields import Unread
from rehearsal.simulator.prediction.results.prediction import (
    Engine,
    Prediction,
    count_cross_site_bytes,
    get_memory_plan,
    get_peak_verdict,
    get_resolved_plan,
)
from rehearsal.simulator.prediction.results.rescaling import find_unexplained_ratio
from rehearsal.simulator.prediction.sweeping.exchange_measurement import measure_exchange
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, RunFigures, SweepPoint
from rehearsal.topologies.units import Ratio, Seconds


class FastEstimate(NamedTuple):
    """A prediction method that ignores link contention on large topologies, to save time.

    Fields:
        correction: Factor on the estimated times.
        max_overlap: Simulate in full if messages overlap for more than this fraction of the step.
    """

    correction: Ratio = 1.0
    max_overlap: Ratio = MAX_OVERLAP

    def try_estimate(self, plan: ResolvedPlan) -> PointMetrics | None:
        """Return a plan's quickly estimated metrics, or None if it needs a full simulation."""
        result = estimate_if_large(plan, self.max_overlap)
        if result is None:
            return None
        return replace(extract_metrics(result).scale_times(self.correction), is_estimate=True)


class WithExchange(NamedTuple):
    """A prediction method that also measures the `Exchange`, which takes up to a third longer."""

    engine: Engine


PredictionMethod = Engine | FastEstimate | WithExchange


def predict_metrics(plan: ResolvedPlan, method: PredictionMethod) -> PointMetrics:
    """Predict the metrics of a plan by the given method."""
    if isinstance(method, FastEstimate):
        metrics = method.try_estimate(plan) or extract_metrics(predict(plan))
    elif isinstance(method, WithExchange):
        result = predict(plan, engine=method.engine)
        metrics = replace(extract_metrics(result), exchange=measure_exchange(result))
    else:
        metrics = extract_metrics(predict(plan, engine=method))
    return with_run_figures(metrics, plan)


def estimate_fabric_slowdown(plan: ResolvedPlan, step_time: Seconds) -> Ratio:
    """Return a plan's step time on a shared fabric ÷ `step_time`, its predicted one.

    Returns 1 if the plan describes its fabric, by keys, a fitted profile or a topology graph.
    """
    shared = None if plan.cluster.has_graph else on_shared_fabric(plan)
    if shared is None:
        return 1.0
    if plan.is_run or plan.source.rollout:
        shared_time = predict(shared, engine="analytical").step_time_s
    else:
        shared_time = step_time_with_profile(shared, shared.profile)
    return max(1.0, shared_time / step_time)


def with_fabric_slowdown(metrics: PointMetrics, plan: ResolvedPlan) -> PointMetrics:
    """Add the slowdown on a shared fabric, which the range of a ratio reaches."""
    return replace(metrics, fabric_slowdown=estimate_fabric_slowdown(plan, metrics.step_time_s))


def with_run_figures(metrics: PointMetrics, plan: ResolvedPlan) -> PointMetrics:
    """Add the duration, cost and goodput of the whole run, if the plan has a `[run]`."""
    if plan.run is None:
        return metrics
    try:
        cost = estimate_run_cost(plan, metrics.step_time_s)
    except Infeasible as error:
        return replace(metrics, run=RunFigures(run_note=str(error)))
    low, high = (bound / metrics.step_time_s for bound in metrics.interval_s)
    note = ""
    if cost.money is None:
        names = ", ".join(list_unpriced_devices(plan.source))
        note = f"no price is known for {names}: set run.price, or add it to [run.prices]"
    run = RunFigures(
        duration_s=cost.time_s,
        cost_usd=cost.money,
        goodput=cost.goodput,
        energy_j=cost.energy_j,
        duration_low_s=low * cost.time_s,
        duration_high_s=high * cost.time_s,
        cost_low_usd=cost.money and low * cost.money,
        cost_high_usd=cost.money and high * cost.money,
        run_note=note,
    )
    return replace(metrics, run=run)


def extract_metrics(result: Prediction) -> PointMetrics:
    """Extract the metrics that a sweep keeps from a prediction."""
    has_tokens = result.job.model.tokens_per_sample > 1
    return PointMetrics(
        devices=result.world_size,
        step_time_s=result.step_time_s,
        interval_s=result.interval_s,
        unexplained_ratio=find_unexplained_ratio(get_resolved_plan(result)),
        samples_per_s=result.samples_per_s,
        tokens_per_s=result.tokens_per_s if has_tokens else None,
        sample_flop=result.rollout.sample_flop
        if result.rollout
        else model_flop(result.job) / result.job.plan.batch.global_,
        mfu=result.mfu,
        breakdown=result.breakdown,
        memory_peak_bytes=result.memory_peak_bytes,
        memory_capacity_bytes=result.memory_device.memory,
        memory_verdict=result.fits,
        allocator_retry_risk=risks_allocator_retries(
            get_memory_plan(result), get_peak_verdict(result)
        ),
        cross_site_bytes=count_cross_site_bytes(result),
        has_measured_rates=has_measured_hardware(result.cluster, result.job.profile),
    )


def with_other_draws(point: SweepPoint, engine: Engine = "event") -> SweepPoint:
    """Let a point's ranges cover a random topology's draws, which are predicted on first access."""
    plan, typical = point.plan, point.measures
    if not (plan and typical and (draws := list_other_draws(plan.cluster))):
        return point
    known = {field.name: getattr(typical, field.name) for field in fields(typical)}
    time = typical.step_time_s
    unread = {
        "draw_ratios": lambda _: tuple(
            predict(plan.replace(draw), engine=engine).step_time_s / time for draw in draws
        ),
        "interval_s": lambda self: cover_draws_s(typical.interval_s, time, self.draw_ratios),
        "run": lambda self: (
            typical.run
            and with_run_figures(
                replace(typical, interval_s=self.interval_s), resolve_plan(plan)
            ).run
        ),
    }
    known = {name: value for name, value in known.items() if name not in unread}
    return replace(point, measures=_LazyMetrics.made(known, unread))


class _LazyMetrics(Unread, PointMetrics):
    """The metrics of a sweep point, of which some are computed on first access."""

    __slots__ = ("_unread",)
