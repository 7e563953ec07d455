"""Narrow a prediction interval using the user's calibration runs.

The prediction error sums three components: uncertainty in the cluster's slowdown factors ("site
parameters"), which the runs reduce; a model error that similar jobs share; and noise. The interval
shrinks with the standard deviation of that sum.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import exp, inf, log2, sqrt
from operator import mul

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord, StoredMeasurement
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.measured_workloads import workload_settings, workload_sizes
from rehearsal.topologies.hardware import Device
from rehearsal.units import Ratio

MIN_MEASURED_SHARE: Ratio = 0.25
"""The share of a plan's nodes that a measurement must span to show their fabric."""

_NETWORK_PARAMETERS = ("site.network", "site.tcp")

# Tuned for the coverage that `calibration` measures on published runs.
_NOISE_STD: Ratio = 0.04
_MODEL_ERROR_STD: Ratio = 0.08
_CORRELATION_LENGTH = 2.0  # of the model error, in doublings of a job size
_SETTING_DISTANCE = 2.0  # doublings that one differing setting counts as
_MISFIT_VARIANCE_FACTOR = 3.0  # out-of-sample ÷ in-sample variance of the fit


def get_calibration_record(profile: Profile, device: Device) -> CalibrationRecord | None:
    """Return the runs that a profile was calibrated on, if they were measured on `device`."""
    calibration = profile.calibration
    return (
        calibration
        if calibration and calibration.runs and calibration.device == device.name
        else None
    )


def job_sizes(plan: ResolvedPlan) -> dict[str, float]:
    """Return a job's sizes, such as GPU and parameter counts, for measuring job similarity."""
    parallelism = plan.parallelism
    sizes = {
        "gpus": plan.world_size,
        **workload_sizes(plan.built_model),
        "micro_batch": plan.batch.micro,
        "micro_batches": plan.num_microbatches,
        "tensor": parallelism.tensor,
        "pipeline": parallelism.pipeline,
        "context": parallelism.context,
        "expert": parallelism.expert,
    }
    if rollout := plan.source.rollout:
        sizes |= {"responses": rollout.num_samples, "generator_gpus": rollout.gpus}
        sizes["response_length"] = rollout.response_length or rollout.max_response_length
    return {name: float(max(size, 1)) for name, size in sizes.items()}


def job_settings(plan: ResolvedPlan) -> dict[str, str]:
    """Return a job's settings, such as ZeRO stage and precision, for measuring similarity."""
    settings = {
        "zero": plan.parallelism.zero,
        "recompute": plan.parallelism.recompute,
        **workload_settings(plan.source),
    }
    return {name: str(value) for name, value in settings.items()}


def describe_job(
    sizes: Mapping[str, float], settings: Mapping[str, str]
) -> frozenset[tuple[str, object]]:
    """Return the sizes and settings that stay the same if a job runs on another number of GPUs."""
    kept = {name: size for name, size in sizes.items() if name not in {"gpus", "micro_batches"}}
    return frozenset([*kept.items(), *settings.items()])


def is_job_of(plan: ResolvedPlan, measurement: StoredMeasurement) -> bool:
    """Return whether a plan is the job of a calibration run, on any number of GPUs."""
    job = describe_job(job_sizes(plan), job_settings(plan))
    return job == describe_job(measurement.sizes, measurement.settings)


def narrowing_factor(
    plan: ResolvedPlan, sensitivities: Mapping[str, Ratio], calibration: CalibrationRecord
) -> Ratio:
    """Return the factor by which calibration shrinks the prediction error's std. deviation.

    `sensitivities` is the result of `compute_sensitivities` for the plan.
    """
    site_variance = max(sum(site_variances(sensitivities, calibration).values()), 0.0)
    num_measured = max(
        (
            measurement.network.nodes
            for measurement in calibration.runs
            if measurement.network and not measurement.fault
        ),
        default=inf,
    )
    if num_measured < MIN_MEASURED_SHARE * plan.cluster.nodes:
        # The job crosses switches that no run did, which differ as much as sites do.
        site_variance += sum(sensitivities.get(name, 0.0) ** 2 for name in _NETWORK_PARAMETERS)
    # The model error shrinks with the distance to the most similar run. A run that was diagnosed
    # with a fault says nothing about it.
    distance = min(
        (
            job_distance(plan, measurement)
            for measurement in calibration.runs
            if not measurement.fault
        ),
        default=inf,
    )
    model_variance = _MODEL_ERROR_STD**2 * (1 - exp(-distance / _CORRELATION_LENGTH))
    misfit_variance = _MISFIT_VARIANCE_FACTOR * calibration.misfit**2
    posterior_variance = site_variance + model_variance + misfit_variance + _NOISE_STD**2
    prior_site_variance = sum(sensitivity**2 for sensitivity in sensitivities.values())
    prior_variance = prior_site_variance + _MODEL_ERROR_STD**2 + _NOISE_STD**2
    return sqrt(posterior_variance / prior_variance)


def site_variances(
    sensitivities: Mapping[str, Ratio], calibration: CalibrationRecord
) -> dict[str, float]:
    """Return each site parameter's share of the posterior variance of log step time."""
    fitted_sensitivities = [sensitivities.get(name, 0.0) for name in calibration.names]
    fitted_parameters = zip(
        calibration.names, fitted_sensitivities, calibration.covariance, strict=True
    )
    fitted_variances = {
        name: sensitivity * sum(map(mul, covariance_row, fitted_sensitivities))
        for name, sensitivity, covariance_row in fitted_parameters
    }
    return {
        name: fitted_variances.get(name, sensitivity**2)
        for name, sensitivity in sensitivities.items()
    }


def job_distance(plan: ResolvedPlan, measurement: StoredMeasurement) -> float:
    """Return how much a job differs from a calibration run, in doublings of a job size."""
    sizes = job_sizes(plan).items()
    settings = job_settings(plan).items()
    doublings = sum(abs(log2(size / measurement.sizes.get(name, size))) for name, size in sizes)
    num_different_settings = sum(
        value != measurement.settings.get(name, value) for name, value in settings
    )
    # A one-rank run has no communication. That is assumed to count as one differing setting.
    if measurement.is_one_rank and plan.world_size > 1:
        num_different_settings += 1
    return doublings + _SETTING_DISTANCE * num_different_settings
