"""Prediction intervals from the stored errors of published measurements.

`python -m tools.fitting.intervals` writes them to `published.json`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.expert_shard import assumes_real_router
from rehearsal.simulator.prediction.intervals.calibrated_interval import calibrated_bounds
from rehearsal.simulator.prediction.intervals.calibration_narrowing import get_calibration_record
from rehearsal.simulator.prediction.intervals.kinds import (
    IntervalKind,
    ProfilesByFamily,
    classify_prediction,
    has_measured_compute_time,
)
from rehearsal.simulator.prediction.intervals.offload_range import (
    has_suspected_measurement,
    offloads_to_unmeasured_host,
    step_offload_range,
    workers_offload_range,
)
from rehearsal.simulator.prediction.intervals.router_range import router_time_range
from rehearsal.simulator.prediction.intervals.sensitivity import step_time_with_profile
from rehearsal.simulator.prediction.intervals.shared_fabric import at_wire_rate
from rehearsal.simulator.prediction.intervals.unmeasured_link_range import (
    NO_RANGE,
    HostRange,
    find_transfer_ranges,
    step_time_range,
    workers_time_range,
)
from rehearsal.simulator.prediction.intervals.workload_categories import (
    has_workload_category,
    weigh_launch_bound,
)
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.results.step_breakdown import Breakdown

FORMAT_VERSION = 2
"""The only supported version of the file format."""

INTERVALS_FILE = Path(__file__).with_name("published.json")


@dataclass(frozen=True, slots=True)
class Interval:
    """A 90 % prediction interval, relative to the predicted time.

    Fields:
        low, high: Bounds on measured ÷ predicted - 1.
        is_measured: Whether the interval is based on measurements of similar plans.
        widening: Width relative to a step without exposed communication.
        host_range: The time on a fast and on a slow host ÷ the predicted time. The bounds
            include this range.
        shared_fabric: The time on a shared fabric ÷ the predicted time, if the upper bound must
            reach it; otherwise 1.
        router_range: As `host_range`, for a well and a badly balanced MoE router.
        offload_range: As `host_range`, for the host that a job offloads to.
        launch_weight: How far the bounds have moved towards those of launch-bound jobs, 0 to 1.
    """

    kind: IntervalKind
    low: Ratio
    high: Ratio
    is_measured: bool = True
    widening: Ratio = 1.0
    host_range: tuple[Ratio, Ratio] = NO_RANGE
    shared_fabric: Ratio = 1.0
    router_range: tuple[Ratio, Ratio] = NO_RANGE
    offload_range: tuple[Ratio, Ratio] = NO_RANGE
    launch_weight: Ratio = 0.0

    @property
    def basis(self) -> str:
        """Whether the interval comes from measurements, as the word `measured` or `assumed`."""
        return "measured" if self.is_measured else "assumed"

    def contains(self, error: float) -> bool:
        """Return whether `error`, as measured ÷ predicted - 1, is in the interval."""
        return self.low <= error <= self.high

    def around(self, time: Seconds) -> tuple[Seconds, Seconds]:
        """Return the lower and upper bound for a predicted time."""
        return (1 + self.low) * time, (1 + self.high) * time


@dataclass(frozen=True, slots=True)
class PublishedIntervals:
    """The stored prediction intervals, and the errors on published runs that they come from.

    Fields:
        fitted: Names of the profiles fitted to step times, by `kernel_family`.
        intervals: Interval by kind, before widening for exposed communication.
        twice_at: The fraction of exposed communication at which an interval is twice as wide.
        covered: Mean fraction of a source's errors inside the interval fitted without that source.
        errors: (measured ÷ predicted - 1) ÷ `Interval.widening`, by kind and source.
    """

    fitted: ProfilesByFamily
    intervals: Mapping[IntervalKind, Interval]
    twice_at: Mapping[IntervalKind, Ratio]
    covered: Mapping[IntervalKind, Ratio]
    errors: Mapping[IntervalKind, Mapping[str, tuple[float, ...]]]


@cache
def published() -> PublishedIntervals:
    """Load the prediction intervals derived from the errors on published measurements."""
    return parse_intervals(json.loads(INTERVALS_FILE.read_text("utf-8")))


def parse_intervals(content: Mapping[str, Any]) -> PublishedIntervals:
    """Parse the JSON content of the intervals file.

    Raises:
        ValueError: The format version is unsupported.
    """
    if content.get("format") != FORMAT_VERSION:
        problem = f"format {content.get('format')} of {INTERVALS_FILE.name} is not {FORMAT_VERSION}"
        command = "python -m tools.fitting.intervals"
        raise ValueError(f"{problem}: rewrite it with `{command}`")
    kinds = content["kinds"]
    return PublishedIntervals(
        fitted={family: frozenset(names) for family, names in content["fitted"].items()},
        intervals={
            kind: Interval(kind, entry["low"], entry["high"], kind != "assumed")
            for kind, entry in kinds.items()
        },
        twice_at={kind: entry["twice_at"] for kind, entry in kinds.items() if "twice_at" in entry},
        covered={kind: entry["covered"] for kind, entry in kinds.items()},
        errors={
            kind: {source: tuple(errors) for source, errors in entry["errors"].items()}
            for kind, entry in kinds.items()
        },
    )


def widening_factor(doubling_fraction: Ratio, breakdown: Breakdown) -> Ratio:
    """Return how much exposed communication widens the interval of a step.

    The factor is 1 + exposed communication / (step time · `doubling_fraction`), because measured
    kernels are more certain than communication.
    """
    return 1 + breakdown.exposed_communication_s / (breakdown.total * doubling_fraction)


def compose_interval(  # noqa: PLR0913 - one for each field of the interval
    base: Interval,
    *,
    widening: Ratio = 1.0,
    host_range: tuple[Ratio, Ratio] = NO_RANGE,
    shared_fabric: Ratio = 1.0,
    router_range: tuple[Ratio, Ratio] = NO_RANGE,
    offload_range: tuple[Ratio, Ratio] = NO_RANGE,
) -> Interval:
    """Return the interval of one prediction, from the `base` interval of its kind.

    The bounds are first multiplied by `widening`. The spreads between hosts and between
    routers are independent of other errors, so `add_spread` then adds each. Last, the upper bound
    is raised to `shared_fabric`.
    """
    widened = replace(base, low=widening * base.low, high=widening * base.high)
    for spread in (host_range, router_range, offload_range):
        widened = add_spread(widened, spread)
    return replace(
        widened,
        high=max(widened.high, shared_fabric - 1),
        widening=widening,
        host_range=host_range,
        shared_fabric=shared_fabric,
        router_range=router_range,
        offload_range=offload_range,
    )


def cover_launch_bound(interval: Interval, weight: Ratio) -> Interval:
    """Widen an interval by a share of what it lacks to include that of launch-bound jobs.

    A job that waits for its host keeps the errors of its own kind, so no bound moves inwards.
    """
    launch_bound = published().intervals["launch-bound"]
    low = interval.low + weight * min(launch_bound.low - interval.low, 0.0)
    high = interval.high + weight * max(launch_bound.high - interval.high, 0.0)
    return replace(interval, low=low, high=high, launch_weight=weight)


def add_spread(interval: Interval, spread: tuple[Ratio, Ratio]) -> Interval:
    """Add an independent range of times ÷ the predicted one, in quadrature on a log scale."""
    if spread == NO_RANGE:
        return interval
    low = math.expm1(-math.hypot(math.log1p(interval.low), math.log(spread[0])))
    high = math.expm1(math.hypot(math.log1p(interval.high), math.log(spread[1])))
    return replace(interval, low=low, high=high)


def step_interval(  # noqa: PLR0913 - a step and the ranges that are already known
    plan: ResolvedPlan,
    job: ScheduledPlan,
    get_breakdown: Callable[[], Breakdown],
    host_range: HostRange | None = None,
    offload_range: HostRange | None = None,
    *,
    narrows: bool = True,
) -> Interval:
    """Return the prediction interval of a step.

    Args:
        plan: The whole plan, even in an asynchronous run.
        job: The simulated job, which is one worker's in an asynchronous run.
        get_breakdown: Called only if the width depends on the time breakdown.
        host_range, offload_range: Those fields of the interval, if they are known.
        narrows: Whether the runs of a calibrated profile narrow it.
    """
    interval = _base_interval(plan, job)
    # A measured step and a profile's own range include the launches; early GPUs vary far more.
    if not (has_measured_compute_time(plan) or interval.kind in {"profile", "early-device"}):
        interval = cover_launch_bound(interval, weigh_launch_bound(job))
    if doubling_fraction := published().twice_at.get(interval.kind):
        widening = widening_factor(doubling_fraction, get_breakdown())
        interval = compose_interval(interval, widening=widening)
    if plan.simulates_workers:
        return compose_interval(
            interval, host_range=host_range or NO_RANGE, offload_range=offload_range or NO_RANGE
        )
    calibration = get_calibration_record(job.profile, job.cluster.device)
    if calibration and narrows:
        bounds = interval.low, interval.high
        bounds = calibrated_bounds(plan, job.profile.parameters, calibration, bounds)
        interval = Interval("calibrated", *bounds, interval.is_measured)
        if has_suspected_measurement(plan):
            offload_range = NO_RANGE
    # Measured runs and steps had the user's own router.
    has_router = calibration or interval.kind in {"profile", "measured-step"}
    router_range = NO_RANGE if has_router else router_time_range(job.resolved)
    host_range = host_range or step_time_range(job.resolved)
    offload_range = offload_range or step_offload_range(job.resolved)
    composed = compose_interval(
        interval, host_range=host_range, router_range=router_range, offload_range=offload_range
    )
    if slower := at_wire_rate(job.resolved):
        slow = step_time_with_profile(slower, job.profile)
        fast = step_time_with_profile(job.resolved, job.profile)
        composed = add_spread(composed, (1.0, max(slow / fast, 1.0)))
    return replace(composed, widening=interval.widening)


def workers_interval(
    plan: ResolvedPlan,
    job: ScheduledPlan,
    get_step_breakdown: Callable[[], Breakdown],
    breakdown: Breakdown,
) -> Interval:
    """Return the interval of a simulated run with a `breakdown`, given one worker's job."""
    host_range = workers_time_range(plan, breakdown)
    offload_range = workers_offload_range(plan, breakdown)
    return step_interval(plan, job, get_step_breakdown, host_range, offload_range)


def classify_interval(plan: ResolvedPlan, job: ScheduledPlan) -> tuple[IntervalKind, bool]:
    """Return the `kind` and `is_measured` of a synchronous step's interval, without its bounds."""
    interval = _base_interval(plan, job)
    # Runs on equal nodes do not narrow the interval of unequal ones.
    if not plan.simulates_workers and get_calibration_record(job.profile, job.cluster.device):
        return "calibrated", interval.is_measured
    return interval.kind, interval.is_measured


def needs_further_steps(plan: ResolvedPlan) -> bool:
    """Return whether a plan's interval is lazy, and may cost predictions of other steps."""
    return not (plan.simulates_workers or plan.source.rollout) and bool(
        assumes_real_router(plan.source)
        or at_wire_rate(plan)
        or get_calibration_record(plan.profile, plan.built_cluster.device)
        or find_transfer_ranges(plan) != (NO_RANGE, NO_RANGE)
        or offloads_to_unmeasured_host(plan)
    )


def _base_interval(plan: ResolvedPlan, job: ScheduledPlan) -> Interval:
    """Return the interval that a step shares with all others of its kind."""
    stored = published()
    profile_error = job.profile.error
    if profile_error is not None:
        is_measured = job.model.family in profile_error.families
        return Interval("profile", profile_error.low, profile_error.high, is_measured)
    interval = stored.intervals[classify_prediction(plan, job, stored.fitted)]
    is_post_training = plan.training.objective in {"dpo", "distillation"}
    if is_post_training and has_workload_category(plan, job.profile):
        # Their trainers vary as much as those of fine-tuning, whatever the job's category.
        fine_tuning = stored.intervals["fine-tuning"]
        low, high = min(interval.low, fine_tuning.low), max(interval.high, fine_tuning.high)
        return Interval("post-training", low, high, is_measured=False)
    return interval
