"""The part of a measured run's time that its calibrated profile neither explains nor follows."""

from __future__ import annotations

from math import log

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import job_distance
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.timing.measured_workloads import compute_followed_share
from rehearsal.units import Ratio

_LARGE_MISS: Ratio = 1.15  # in either direction


def find_unexplained_ratio(plan: ResolvedPlan) -> Ratio | None:
    """Return measured ÷ predicted time of the most similar run, if that is a large, open miss.

    The predicted time is that with the parameters which the profile gives to `plan`.
    """
    calibration = plan.profile.calibration
    if calibration is None or calibration.device != plan.built_cluster.device.name:
        return None
    measurements = (plan.source.rollout and calibration.rl_runs) or calibration.runs
    whole_steps = (measurement for measurement in measurements if measurement.is_whole_step)
    measurement = min(
        whole_steps, key=lambda measurement: job_distance(plan, measurement), default=None
    )
    share = compute_followed_share(plan.source, plan.built_model, calibration)
    return find_large_miss(measurement, share) if measurement else None


def find_large_miss(measurement: StoredMeasurement, followed_share: Ratio = 1.0) -> Ratio | None:
    """Return a run's measured ÷ calibrated time; None if they are close, or the cause is known."""
    if (
        measurement.fitted_time_s is None
        or measurement.is_fault_certain
        or not measurement.is_whole_step
    ):
        return None
    cautious_time = measurement.cautious_time_s or measurement.fitted_time_s
    time = cautious_time * (measurement.fitted_time_s / cautious_time) ** followed_share
    ratio: Ratio = measurement.step_time_s / time
    return ratio if abs(log(ratio)) > log(_LARGE_MISS) else None
