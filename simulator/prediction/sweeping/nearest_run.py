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
    get_calibration_runs,
    is_job_of,
    job_distance,
)
from rehearsal.simulator.prediction.intervals.published import Interval, add_spread
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.simulator.profiles.calibration_record import CalibratedRun
from rehearsal.simulator.timing.measured_workloads import (
    workload_settings,
    workload_similarity,
    workload_sizes,
)
from rehearsal.units import Ratio

_RUN_NOISE: Ratio = 0.05  # each end of a 90 % interval, in log time, for runs that vary by 3 %


def find_nearest_run(plan: ResolvedPlan) -> CalibratedRun | None:
    """Return the most similar whole run of the plan's workload that the profile follows."""
    calibration = get_calibration_runs(plan.profile, plan.built_cluster.device)
    if calibration is None or plan.is_run or plan.source.rollout:
        return None
    sizes = workload_sizes(plan.built_model)
    settings = workload_settings(plan.source)
    runs = [
        run
        for run in calibration.runs
        if run.is_whole_step and not run.fault
        if workload_similarity(sizes, settings, [run]) == 1
    ]

    def distance(run: CalibratedRun) -> tuple[bool, float, bool]:
        return not is_job_of(plan, run), job_distance(plan, run), _has_other_nics(plan, run)

    return min(runs, key=distance, default=None)


def _has_other_nics(plan: ResolvedPlan, run: CalibratedRun) -> bool:
    cluster = plan.built_cluster
    nics = (cluster.network.name, cluster.nics_per_node)
    return run.network is not None and (run.network.link, run.network.nics_per_node) != nics


def bound_from_run(
    run: CalibratedRun,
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
    if not (is_same_job and run.defaults):
        by_cause = estimate()
        low = min(by_cause.low, expm1(-faster))
        return replace(by_cause, low=low, high=max(by_cause.high, expm1(slower)))

    # If the fit has missed its run, the interval covers both the prediction and the rescaled time.
    miss = log(run.step_time_s / (run.fitted_time_s or run.step_time_s))
    low = min(miss, 0.0) - hypot(faster, _RUN_NOISE)
    high = max(miss, 0.0) + hypot(slower, _RUN_NOISE)
    return Interval("calibrated", expm1(low), expm1(high))
