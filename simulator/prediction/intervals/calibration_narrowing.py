"""The runs of a calibrated profile, and how much each resembles a job."""

from __future__ import annotations

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.job_identity import (
    describe_job,
    is_job_of,
    job_settings,
    job_sizes,
    list_differences,
)
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord, StoredMeasurement
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import Device
from rehearsal.units import Ratio

MIN_MEASURED_SHARE: Ratio = 0.25
"""The share of a plan's nodes that a measurement must span to show their fabric."""

_ONE_RANK_DISTANCE = 2.0  # assumed, for the communication that such a run lacks


def get_calibration_record(profile: Profile, device: Device) -> CalibrationRecord | None:
    """Return the runs that a profile was calibrated on, if they were measured on `device`."""
    calibration = profile.calibration
    return (
        calibration
        if calibration and calibration.runs and calibration.device == device.name
        else None
    )


def list_measurements(plan: ResolvedPlan) -> list[StoredMeasurement]:
    """Return the runs of a plan's profile that are of its device, and RL runs if it is one."""
    calibration = plan.profile.calibration
    if calibration is None or calibration.device != plan.built_cluster.device.name:
        return []
    runs = calibration.rl_runs if plan.source.rollout else calibration.runs
    return [run for run in runs if run.fitted_time_s]  # the others could not be predicted


def find_deviation(measurement: StoredMeasurement) -> Ratio:
    """Return a run's time ÷ the middle of its repeats, which is what the profile predicts."""
    if measurement.is_profiled or not measurement.fitted_time_s:
        return 1.0
    return measurement.step_time_s / measurement.fitted_time_s


def is_run_of(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    """Return whether a run is of a plan's job, or of the one-rank export, which has no pipeline."""
    if not measurement.is_one_rank:
        return is_job_of(plan, measurement)
    job = describe_job(job_sizes(plan) | {"pipeline": 1.0}, job_settings(plan))
    return job == describe_job(measurement.sizes, measurement.settings)


def job_distance(plan: ResolvedPlan, measurement: StoredMeasurement) -> float:
    """Return how much a job differs from a calibration run, in doublings of a job size."""
    distance = sum(list_differences(job_sizes(plan), job_settings(plan), measurement))
    if measurement.is_one_rank and plan.world_size > 1:
        return distance + _ONE_RANK_DISTANCE
    return distance
