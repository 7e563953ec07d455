"""The prediction interval under a calibrated profile, for a job that no run has measured.

A few runs seldom show which component is slow. Calibration therefore keeps several scenarios, each
a weighted set of slowdown factors that explains the runs, and the interval covers all of them.
A measured job's interval starts from its run instead (`intervals/nearest_measurement.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import erf, exp, log, sqrt

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    is_job_of,
    narrowing_factor,
)
from rehearsal.simulator.prediction.intervals.sensitivity import (
    compute_sensitivities,
    profile_with_parameters,
    relevant_parameters,
    step_time_with_profile,
)
from rehearsal.simulator.primitives.threshold_solver import find_root
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.slowdowns import (
    ParameterValues,
    default_parameter_values,
    slowdown_parameters,
)
from rehearsal.simulator.timing.measured_workloads import workload_factors
from rehearsal.units import Ratio

_TAIL_PROBABILITY = 0.05  # on each side of a 90 % interval
_TAIL_Z_SCORE = 1.645
_MIN_SPANNED_WEIGHT = 0.01  # the interval includes every scenario of this weight or more
_SPAN_MARGIN: Ratio = 0.05  # around a scenario, in log time
_MAX_LINEAR_Z_SCORE = 1.5  # a scenario with a larger change is simulated instead
_MIN_BOUND: Ratio = -0.99
_QUANTILE_TOLERANCE: Ratio = 1e-8


def calibrated_bounds(
    plan: ResolvedPlan,
    values: ParameterValues,
    calibration: CalibrationRecord,
    bounds: tuple[Ratio, Ratio],
) -> tuple[Ratio, Ratio]:
    """Return the bounds on measured ÷ predicted - 1 after calibration.

    Each scenario contributes the uncalibrated interval, narrowed by the runs and centred on its own
    step time. The result is the central 90 % of their mixture, extended to include the step time of
    every scenario with a weight of 1 % or more.

    Args:
        values: The parameters of the calibrated profile, for the plan's workload.
        bounds: The bounds of the uncalibrated interval.
    """
    step_time, sensitivities = compute_sensitivities(plan, values)
    factor = narrowing_factor(plan, sensitivities, calibration)
    scenarios = calibration.scenarios
    # A measured job keeps its fault on any number of GPUs.
    if any(is_job_of(plan, measurement) for measurement in calibration.runs):
        scenarios = [scenario for scenario in scenarios if not scenario.is_job_fault]
    # As far as the runs may have had a fault of their own job, they say nothing about this one.
    doubt = min(sum(scenario.weight for scenario in scenarios if scenario.is_job_fault), 1.0)
    factor += doubt * max(1 - factor, 0.0)
    low, high = (factor * log(1 + max(bound, _MIN_BOUND)) for bound in bounds)
    if scenarios:
        profile = profile_with_parameters(plan, values)
        base_values = {**default_parameter_values(), **profile.parameters}
        relevant = relevant_parameters(plan, profile)
        applied_factors = workload_factors(plan.source, plan.built_model, calibration)
        shifts = []
        for scenario in scenarios:
            factors = {
                name: scenario.factors.get(name, 1.0) / applied_factors.get(name, 1.0)
                for name in relevant
            }
            shift = _linear_shift(factors, sensitivities)
            if shift is None:
                scenario_values = base_values | {
                    name: base_values[name] * factors[name] for name in factors
                }
                time = step_time_with_profile(plan, profile_with_parameters(plan, scenario_values))
                shift = log(time / step_time)
            shifts.append(shift)
        weights = [each.weight * (1 if each.is_job_fault else 1 - doubt) for each in scenarios]
        low, high = _mixture_bounds(shifts, weights, low, high)
    return max(exp(low) - 1, _MIN_BOUND), exp(high) - 1


def _linear_shift(factors: ParameterValues, sensitivities: Mapping[str, Ratio]) -> Ratio | None:
    """Return the first-order change in log step time, or None if a factor is too far from 1."""
    z_scores = {name: log(factors[name]) / slowdown_parameters()[name].between for name in factors}
    if any(abs(z_score) > _MAX_LINEAR_Z_SCORE for z_score in z_scores.values()):
        return None
    return sum(sensitivities.get(name, 0.0) * z_scores[name] for name in z_scores)


def _mixture_bounds(
    shifts: Sequence[Ratio], weights: Sequence[float], low: Ratio, high: Ratio
) -> tuple[Ratio, Ratio]:
    """Return the bounds on the log step time for a mixture of scenarios.

    Each scenario is a split normal distribution with the 90 % interval `low` to `high` around its
    shift.
    """
    # An uncalibrated interval may lie on one side of its prediction; a calibrated one does not.
    low, high = min(low, -_SPAN_MARGIN / 2), max(high, _SPAN_MARGIN / 2)

    def probability_below(point: Ratio) -> float:
        z_scores = (
            _TAIL_Z_SCORE * (point - shift) / (high if point > shift else -low) for shift in shifts
        )
        probabilities = (0.5 * (1 + erf(z_score / sqrt(2))) for z_score in z_scores)
        pairs = zip(probabilities, weights, strict=True)
        return sum(probability * weight for probability, weight in pairs) / sum(weights)

    def quantile(probability: float) -> Ratio:
        below = min(shifts) + low
        above = max(shifts) + high
        return find_root(
            lambda point: probability_below(point) - probability, above, below, _QUANTILE_TOLERANCE
        )

    pairs = zip(shifts, weights, strict=True)
    spanned = [0.0, *(shift for shift, weight in pairs if weight >= _MIN_SPANNED_WEIGHT)]
    return (
        min(quantile(_TAIL_PROBABILITY), min(spanned) + max(low, -_SPAN_MARGIN)),
        max(quantile(1 - _TAIL_PROBABILITY), max(spanned) + min(high, _SPAN_MARGIN)),
    )
