"""The points of a sweep: their settings and their predicted metrics."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import astuple, dataclass, replace
from math import isclose
from operator import attrgetter
from typing import Any, Literal, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.key_aliases import display_key, shortest_name
from rehearsal.simulator.memory.oom_risk import FitVerdict
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.intervals.formula import Range, Shift
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.results.exchange import Exchange
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.results.worker_balance import Imbalance
from rehearsal.simulator.prediction.training_run.run_range import ErrorDirection
from rehearsal.simulator.prediction.verdict import Status, name_status
from rehearsal.units import Bytes, Flop, FlopPerSecond, Joules, PerSecond, Ratio, Seconds

_get_model = attrgetter("model.name", "model.family", "model.file", "model.parameters")

PointStatus = Status | Literal["invalid", "infeasible"]


class RunFigures(NamedTuple):
    """The totals of a whole training run, named as in tables; None where unknown.

    Fields:
        duration_s: Expected time, including checkpoints and failures.
        goodput: Fraction of that time that is spent on steps that are kept.
        run_note: Why the duration or the cost is missing, or empty.
        duration_low_s, duration_high_s, duration_budget_s, cost_low_usd, cost_high_usd,
            cost_budget_usd, error_direction: As in `RunRange`.
        reservation_s, device_hours, price: As in `RunCost`.
    """

    duration_s: Seconds | None = None
    cost_usd: float | None = None
    goodput: Ratio | None = None
    energy_j: Joules | None = None
    duration_low_s: Seconds | None = None
    duration_high_s: Seconds | None = None
    cost_low_usd: float | None = None
    cost_high_usd: float | None = None
    run_note: str = ""
    duration_budget_s: Seconds | None = None
    cost_budget_usd: float | None = None
    error_direction: ErrorDirection | None = None
    reservation_s: Seconds = 0.0
    device_hours: float = 0.0
    price: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PointMetrics:
    """The step time, throughput and memory predicted for one configuration in a sweep.

    Fields:
        tokens_per_s: None if samples have no tokens.
        sample_flop: Forward and backward model FLOP per sample.
        memory_peak_bytes: The highest peak of any device.
        is_estimate: Whether contention between collectives on a graph was ignored.
        memory_verdict: Whether the job launches and fits, allowing for the prediction error.
        verdict_if_launched: The same for its memory alone.
        launch_issues: Why the job cannot launch; mostly empty.
        allocator_retry_risk: Whether allocator retries near capacity may slow the step.
        has_measured_rates: Whether the rates of the GPU and its links come from measurements.
        standard_error_s: Noise of a simulated run's step time. None unless it was estimated.
        exchange: Traffic, period, workers and cables. None unless the sweep compares them.
        run: None if the plan has no `[run]`.
        cross_site_bytes: Bytes per step between sites. None if the step time is an estimate.
        draw_ratios: The step times on the extreme draws of a graph or an ECMP hash ÷ this one.
        algorithm_ratio: The step time with `algorithm = "fastest"` ÷ this one.
            None unless it can differ and was estimated.
        uncertainty: That of the predicted draw. None unless it was estimated.
        draw_shifts: Those of `draw_ratios`.
        imbalance: The few workers that take most steps, if there are such.
        random_start_step_time_s: The step time from random starts, if the start decides it.
        loading_oom_bytes: The size of a quantized model that must stay on the host while it loads.
        worker_choices: The keys and values that independent workers chose unlike the whole plan.
        work_split: The shares of unequal GPUs, if the plan balances them by time.
    """

    devices: int
    step_time_s: Seconds
    samples_per_s: PerSecond
    tokens_per_s: PerSecond | None
    sample_flop: Flop
    mfu: Ratio
    breakdown: Breakdown
    memory_peak_bytes: Bytes
    memory_capacity_bytes: Bytes
    is_estimate: bool = False
    memory_verdict: FitVerdict = "yes"
    allocator_retry_risk: bool = False
    has_measured_rates: bool = True
    standard_error_s: Seconds | None = None
    exchange: Exchange | None = None
    run: RunFigures | None = None
    cross_site_bytes: Bytes | None = 0.0
    draw_ratios: tuple[Ratio, ...] = ()
    algorithm_ratio: Ratio | None = None
    uncertainty: Uncertainty | None = None
    draw_shifts: tuple[Shift, ...] = ()
    imbalance: Imbalance | None = None
    random_start_step_time_s: Seconds | None = None
    loading_oom_bytes: Bytes | None = None
    worker_choices: tuple[tuple[str, Any], ...] = ()
    work_split: WorkSplit | None = None
    verdict_if_launched: FitVerdict = "yes"
    launch_issues: tuple[PlanIssue, ...] = ()

    @property
    def whole_uncertainty(self) -> Uncertainty:
        """The uncertainty of the step time, with other draws as far as they were predicted."""
        assert self.uncertainty is not None
        return self.uncertainty.with_draws(self.draw_shifts)

    @property
    def interval_s(self) -> Range:
        """The 90 % prediction interval of the step time."""
        return self.whole_uncertainty.interval.times(self.step_time_s)

    @property
    def fits(self) -> bool:
        """Whether the job launches, and is predicted not to run out of memory."""
        return self.status == "completed"

    @property
    def fits_if_launched(self) -> bool:
        """Whether the peak memory fits on the device, and the generators of an RL job in theirs."""
        is_within = self.memory_peak_bytes <= self.memory_capacity_bytes
        return is_within and self.verdict_if_launched != "no"

    @property
    def status(self) -> Status:
        """The status of the prediction that these metrics come from."""
        return name_status(can_launch=not self.launch_issues, is_oom=not self.fits_if_launched)

    @property
    def throughput(self) -> PerSecond:
        """Tokens per second, or samples per second if they have no tokens."""
        return self.tokens_per_s or self.samples_per_s

    @property
    def flop_per_s(self) -> FlopPerSecond:
        """The model FLOP/s of the whole job, which is comparable across models."""
        return self.samples_per_s * self.sample_flop

    def scale_times(self, factor: Ratio) -> PointMetrics:
        """Return the metrics with every component of the step `factor` times as long."""
        return replace(
            self,
            step_time_s=factor * self.step_time_s,
            samples_per_s=self.samples_per_s / factor,
            tokens_per_s=self.tokens_per_s and self.tokens_per_s / factor,
            mfu=self.mfu / factor,
            breakdown=Breakdown(*(factor * component for component in astuple(self.breakdown))),
        )

    def share(self, component: str) -> Ratio:
        """Return the fraction of the step in a component such as `bubble_s`."""
        seconds: Seconds = getattr(self.breakdown, component)
        return seconds / self.step_time_s

    def device_seconds_per_sample(self, component: str) -> Seconds:
        """Return the device-seconds per sample spent in a breakdown field such as `bubble_s`."""
        return self.devices * self.share(component) / self.samples_per_s


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepPoint:
    """One combination of settings in a sweep, and its outcome.

    Fields:
        settings: The value of each swept key.
        devices: Devices in the cluster. None if the settings do not determine it.
        plan: None if the settings give no valid plan.
        status: A prediction's status, `invalid` for an invalid plan, or `infeasible` for one that
            cannot run.
        issues: Why there is no prediction or the job cannot launch. One that concerns no key of
            the plan has an empty key.
        measures: The predicted metrics. They assume that the job runs, whatever the status.
    """

    settings: Mapping[str, Any]
    devices: int | None
    plan: Plan | None
    status: PointStatus
    issues: tuple[PlanIssue, ...] = ()
    measures: PointMetrics | None = None

    @property
    def reason(self) -> str:
        """The `issues` in one line, or empty."""
        if self.status == "cannot_launch":  # as in a result's `launch_problems`
            return " | ".join(issue.problem for issue in self.issues)
        return describe_issues(self.issues)

    @property
    def is_feasible(self) -> bool:
        """Whether the point is valid, launches and fits in memory."""
        return self.status == "completed"


def list_issues(error: RehearsalError) -> tuple[PlanIssue, ...]:
    """Return why a point has no prediction, given the error that its plan raised."""
    if isinstance(error, PlanError):
        return error.faults
    return (PlanIssue("", " ".join(str(error).split())),)


def describe_issues(issues: Iterable[PlanIssue]) -> str:
    """Return some issues in one line, each as `key: problem; hint` without its file location."""
    return " | ".join(map(_format_issue, issues))


def _format_issue(issue: PlanIssue) -> str:
    message = "; ".join(filter(None, [issue.problem, issue.hint]))
    return ": ".join(filter(None, [issue.shown_key or issue.key, message]))


def with_work_split(plan: ResolvedPlan, metrics: PointMetrics | None) -> ResolvedPlan:
    """Give the frozen plan of a point its predicted split, which took simulations to choose."""
    if metrics is None or metrics.work_split is None:
        return plan
    return replace(plan, work_split=metrics.work_split)


def is_comparable(a: SweepPoint, b: SweepPoint, *, on_any_size: bool = False) -> bool:
    """Return whether the ratio of two throughputs is a speedup.

    Keys such as a LoRA rank change the FLOP per sample of one model, which is their speedup.
    Between two cluster sizes, that change would pass for scaling, unless `on_any_size`.
    """
    if not (a.measures and b.measures):
        return False
    is_same_model = bool(a.plan and b.plan and _get_model(a.plan) == _get_model(b.plan))
    is_variant = is_same_model and (on_any_size or a.devices == b.devices)
    return is_variant or isclose(a.measures.sample_flop, b.measures.sample_flop)


def are_comparable(points: Iterable[SweepPoint], *, on_any_size: bool = False) -> bool:
    """Return whether `is_comparable` holds for all feasible sweep points."""
    feasible = [point for point in points if point.measures and point.is_feasible]
    return all(is_comparable(feasible[0], other, on_any_size=on_any_size) for other in feasible)


def get_chosen_value(point: SweepPoint, key: str) -> Any:
    """Return the value of a dotted key with which a point ran; None without a prediction."""
    if point.measures is None:
        return None
    return dict(point.measures.worker_choices).get(key, attrgetter(key)(point.plan))


def get_run(point: SweepPoint) -> RunFigures | None:
    """Return the totals of a point's whole run; None without `[run]` or a prediction.

    Read their bounds and budgets from `point.measures.run`, which may predict further steps.
    """
    if not point.measures:
        return None
    source = getattr(point.measures, "source", None)  # of lazy metrics
    return source.known.run if source else point.measures.run


def short_names(keys: tuple[str, ...]) -> dict[str, str]:
    """Map each dotted key to the last component of its spelling, unless that is ambiguous.

    >>> short_names(("cluster.nodes", "batch.micro"))
    {'cluster.nodes': 'nodes', 'batch.micro': 'micro'}
    """
    suffixes = [shortest_name(key) for key in keys]
    return {
        key: name if suffixes.count(name) == 1 else display_key(key)
        for key, name in zip(keys, suffixes, strict=True)
    }


def format_settings(settings: Mapping[str, Any]) -> str:
    """Format settings as `nodes = 8, micro = 2`, without those that unset a key."""
    names = short_names(tuple(settings))
    return ", ".join(
        f"{names[key]} = {value}" for key, value in settings.items() if value is not None
    )
