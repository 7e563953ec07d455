"""The interval of a measured workload, which starts from the nearest of the profile's runs.

Whatever made that run slow recurs in a similar job, so its cause does not matter. What remains is
the error of the ratio of the two steps (`ratio_range.py`), and the noise of the run.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import expm1, hypot, log, log1p

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_record,
    is_job_of,
    job_distance,
)
from rehearsal.simulator.prediction.intervals.published import Interval, add_spread
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.timing.measured_workloads import (
    workload_settings,
    workload_similarity,
    workload_sizes,
)
from rehearsal.units import Ratio

_MEASUREMENT_NOISE: Ratio = (
    0.05  # each end of a 90 % interval, in log time, for runs that vary by 3 %
)


def find_nearest_measurement(plan: ResolvedPlan) -> StoredMeasurement | None:
    """Return the most similar whole run of the plan's workload that the profile follows."""
    calibration = get_calibration_record(plan.profile, plan.built_cluster.device)
    if calibration is None or plan.simulates_workers or plan.source.rollout:
        return None
    sizes = workload_sizes(plan.built_model)
    settings = workload_settings(plan.source)
    measurements = [
        measurement
        for measurement in calibration.runs
        if measurement.is_whole_step and not measurement.fault
        if workload_similarity(sizes, settings, [measurement]) == 1
    ]

    def distance(measurement: StoredMeasurement) -> tuple[bool, float, bool]:
        return (
            not is_job_of(plan, measurement),
            job_distance(plan, measurement),
            _has_other_nics(plan, measurement),
        )

    return min(measurements, key=distance, default=None)


def _has_other_nics(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    cluster = plan.built_cluster
    nics = (cluster.network.name, cluster.nics_per_node)
    return (
        measurement.network is not None
        and (measurement.network.link, measurement.network.nics_per_node) != nics
    )


def bound_from_measurement(
    measurement: StoredMeasurement,
    baseline: SweepPoint,
    point: SweepPoint,
    estimate: Callable[..., Interval],
    *,
    is_same_job: bool,
) -> Interval:
    """Return the interval of a point, from a run and the range of their ratio.

    Args:
        baseline: The prediction of the run, with the same profile.
        estimate: `step_interval` for the point, which still takes `narrows`.
        is_same_job: Whether the point differs from the run only in its size and its network.
    """
    assert point.measures is not None
    speed = error_range(baseline, point)
    # Far from the run, as in strong scaling, the ratio is less certain than the time itself.
    widest = add_spread(estimate(narrows=False), (1.0, point.measures.fabric_slowdown or 1.0))
    faster = min(log(speed.high), -log1p(widest.low))
    slower = min(-log(speed.low), log1p(widest.high))

    # With another layout, it matters which component made the run slow. A fit from before format 9
    # may have blamed the network for noise, and only its scenarios tell that it may be healthy.
    if not (is_same_job and measurement.defaults):
        by_cause = estimate()
        low = min(by_cause.low, expm1(-faster))
        return replace(by_cause, low=low, high=max(by_cause.high, expm1(slower)))

    # If the fit has missed its run, the interval covers both the prediction and the rescaled time.
    miss = log(measurement.step_time_s / (measurement.fitted_time_s or measurement.step_time_s))
    low = min(miss, 0.0) - hypot(faster, _MEASUREMENT_NOISE)
    high = max(miss, 0.0) + hypot(slower, _MEASUREMENT_NOISE)
    return Interval("calibrated", expm1(low), expm1(high))
