"""Bayesian update of the software and cluster parameters from a few step times.

The log of each parameter has a normal prior around its default, whose standard deviation is the
variation between clusters (`between`). Errors follow a Student-t distribution, so one outlier does
not dominate. Gauss-Newton steps find the posterior mode.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import exp
from typing import NamedTuple

import numpy as np

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import job_settings, job_sizes
from rehearsal.simulator.prediction.intervals.sensitivity import (
    StepTimer,
    compute_sensitivities,
    profile_with_parameters,
    step_time_with_profile,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.topologies.calibrated_runs import CalibratedRun, CalibratedRuns
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.layers import ParameterValues, default_parameter_values, layer_parameters
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio, Seconds

NOISE_SCALE: Ratio = 0.02
"""Scale of log(measured / predicted) at the site's true parameters."""

_STUDENT_T_DOF = 4
_NUM_REWEIGHTINGS = 9
_MAX_ITERATIONS = 16
_MAX_STEP_LENGTH = 1.5  # in prior standard deviations, like the next two
_RELINEARIZE_DISTANCE = 0.7
_CONVERGENCE_TOLERANCE = 0.02
_NUM_UNDAMPED_STEPS = 5  # later steps shrink, as kinks can cause oscillation
_DECIMAL_PLACES = 4


class MeasuredRun(NamedTuple):
    """A plan and the measured step time and memory of running it."""

    plan: ResolvedPlan
    record: CalibratedRun


@dataclass(frozen=True, slots=True)
class Posterior:
    """The calibration parameters after a Bayesian update on measured step times.

    Fields:
        values: The parameters that the runs depend on.
        runs: The runs and the posterior covariance.
        prior_times, posterior_times: The predicted step time of each run [s].
    """

    values: ParameterValues
    runs: CalibratedRuns
    prior_times: tuple[Seconds, ...]
    posterior_times: tuple[Seconds, ...]


def make_measured_run(
    plan: ResolvedPlan,
    step_time: Seconds,
    origin: str = "",
    *,
    reserved: float | None = None,
    used: float | None = None,
) -> MeasuredRun:
    """Bundle a plan with its measured step time and peak memory as a `MeasuredRun`."""
    record = CalibratedRun(
        origin=origin,
        step_time_s=step_time,
        reserved_bytes=reserved,
        used_bytes=used,
        sizes=job_sizes(plan),
        settings=job_settings(plan),
        # Stored without its profile, so that the profile file can be moved or renamed.
        plan=plan.source.replace({"cluster.profile": None}).dump(),
    )
    return MeasuredRun(plan, record)


def fit_posterior(runs: Sequence[MeasuredRun], prior_means: ParameterValues) -> Posterior:
    """Return the most probable parameters given one or more runs on one kind of device.

    `prior_means` holds only the means that differ from the defaults.
    """
    prior_values = {**default_parameter_values(), **prior_means}
    names = [name for name, parameter in layer_parameters().items() if parameter.between]
    plans = [run.plan for run in runs]

    def values_at(position: FloatArray) -> dict[str, float]:
        return prior_values | {
            name: float(f"{prior_values[name] * exp(layer_parameters()[name].between * x):.4g}")
            for name, x in zip(names, position, strict=True)
        }

    # A position is log(value / prior) in units of the prior standard deviation.
    position = linearized_at = np.zeros(len(names))
    times, jacobian = _linearize(plans, prior_values, names)
    prior_times, measured = times, np.array([run.record.step_time_s for run in runs])
    covariance: FloatArray = np.eye(len(names))
    for iteration in range(_MAX_ITERATIONS):
        targets = np.log(measured / times) + jacobian @ position
        mode, covariance = _linear_update(jacobian, targets)
        step_length = np.abs(mode - position).max()
        if step_length < _CONVERGENCE_TOLERANCE:
            break
        step_size = min(1, _MAX_STEP_LENGTH / step_length, _NUM_UNDAMPED_STEPS / (iteration + 1))
        position = position + step_size * (mode - position)
        values = values_at(position)
        if np.abs(position - linearized_at).max() > _RELINEARIZE_DISTANCE:
            linearized_at, (times, jacobian) = position, _linearize(plans, values, names)
        else:
            times = np.array([_predict_time(plan, values) for plan in plans])
    relevant = np.flatnonzero(jacobian.any(axis=0) | (position != 0))
    record = CalibratedRuns(
        device=plans[0].built_cluster.device.name,
        misfit=round(float(np.mean(np.log(measured / times) ** 2)) ** 0.5, _DECIMAL_PLACES),
        names=[names[k] for k in relevant],
        covariance=covariance[np.ix_(relevant, relevant)].round(_DECIMAL_PLACES).tolist(),
        start=dict(prior_means),
        runs=[run.record for run in runs],
    )
    posterior_values = values_at(position)
    return Posterior(
        {name: posterior_values[name] for name in record.names},
        record,
        tuple(prior_times.tolist()),
        tuple(times.tolist()),
    )


def add_run_to_covariance(
    runs: CalibratedRuns, run: MeasuredRun, run_sensitivities: Mapping[str, Ratio]
) -> CalibratedRuns:
    """Return `runs` with the posterior covariance updated for one more run.

    The update needs only that run's sensitivity to each parameter, not its step time.
    """
    names = [*dict.fromkeys([*runs.names, *run_sensitivities])]
    covariance, num_existing = np.eye(len(names)), len(runs.names)
    covariance[:num_existing, :num_existing] = runs.covariance
    jacobian = np.array([run_sensitivities.get(name, 0.0) for name in names])
    gain = covariance @ jacobian
    covariance -= np.outer(gain, gain) / (jacobian @ gain + NOISE_SCALE**2)
    changes = {"names": names, "covariance": covariance.tolist()}
    return runs.model_copy(update=changes | {"runs": [*runs.runs, run.record]})


def _linearize(
    plans: Sequence[ResolvedPlan], values: ParameterValues, names: Sequence[str]
) -> tuple[FloatArray, FloatArray]:
    """Return the plans' step times and their Jacobian with respect to the parameters."""
    times_and_sensitivities = [
        compute_sensitivities(plan, values, _select_timer(plan)) for plan in plans
    ]
    jacobian = [
        [run_sensitivities.get(name, 0.0) for name in names]
        for _, run_sensitivities in times_and_sensitivities
    ]
    return np.array([time for time, _ in times_and_sensitivities]), np.array(jacobian)


def _predict_time(plan: ResolvedPlan, values: ParameterValues) -> Seconds:
    return _select_timer(plan)(plan, profile_with_parameters(plan, values))


def _select_timer(plan: ResolvedPlan) -> StepTimer:
    """Return the step-time function: event-driven on a network topology, else analytical."""
    return _event_engine_time if plan.cluster.has_graph else step_time_with_profile


def _event_engine_time(plan: ResolvedPlan, profile: Profile) -> Seconds:
    return predict(plan, profile=profile).step_time_s


def _linear_update(jacobian: FloatArray, targets: FloatArray) -> tuple[FloatArray, FloatArray]:
    """Return the mean and covariance of x, where targets = jacobian x + noise.

    A Student-t variable is a normal variable of unknown variance. Each pass estimates these
    variances from the previous pass (variational Bayes).
    """
    variance_factors = np.ones(len(targets))
    mean: FloatArray = np.zeros(jacobian.shape[1])
    covariance: FloatArray = np.eye(len(mean))
    for _ in range(_NUM_REWEIGHTINGS):
        weighted = jacobian.T / (variance_factors * NOISE_SCALE**2)
        covariance = np.asarray(np.linalg.inv(np.eye(len(mean)) + weighted @ jacobian))
        mean = covariance @ weighted @ targets
        prediction_variances = np.diag(jacobian @ covariance @ jacobian.T)
        squared_errors = (targets - jacobian @ mean) ** 2 + prediction_variances
        variance_factors = (_STUDENT_T_DOF + squared_errors / NOISE_SCALE**2) / (_STUDENT_T_DOF + 1)
        # Outliers are relative: an unusual site must not downweight all of its runs.
        variance_factors /= max(variance_factors.min(), 1.0)
    return mean, covariance
