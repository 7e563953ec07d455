"""A piecewise-linear surrogate of many step times, which is fast to fit.

A step time is the longest of many paths, each linear in the parameters. The maximum of several
tangents therefore approximates it, even where a job turns from compute-bound to launch-bound. The
joint fit checks the surrogate against full predictions and adds a tangent wherever it is
inaccurate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import (
    applicable_parameters,
    profile_with_parameters,
    vary_parameters,
)
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio, Seconds

_NOISE_STD: Ratio = 0.05  # of the log error of a source with one table
_CAUCHY_SCALE: Ratio = 0.08  # log error from which the Cauchy loss discounts a row
_MIN_TIME_RATIO: Ratio = 0.1  # floor: a distant tangent can be negative

_FINITE_DIFF_STEP: Ratio = 0.01  # small, so that a difference rarely spans a kink
KeptValues = Mapping[str, ParameterValues]


class Tangent(NamedTuple):
    """The linearization of a step time at one point in parameter space.

    Fields:
        time: The step time at `values` [s].
        elasticities: The nonzero d log(time) / d log(value), by fitted parameter.
    """

    time: Seconds
    values: ParameterValues
    elasticities: ParameterValues

    def evaluate(self, values: ParameterValues) -> Seconds:
        """Return the time at `values`, exact until the critical path changes [s]."""
        changes = (
            elasticity * (values.get(name, self.values[name]) / self.values[name] - 1)
            for name, elasticity in self.elasticities.items()
        )
        return self.time * (1 + sum(changes))


def linearize(plan: ResolvedPlan, values: ParameterValues) -> Tangent:
    """Compute the tangent of the step time in the fitted parameters, by finite differences.

    Args:
        plan: Its profile must be layered.
        values: Overrides of the plan's parameters.
    """
    profile = profile_with_parameters(plan, values)
    applicable = applicable_parameters(plan)
    names = [name for name in fitted_parameter_names() if name in applicable]
    time, ratios = vary_parameters(plan, profile, dict.fromkeys(names, 1 + _FINITE_DIFF_STEP))
    elasticities = {name: (ratio - 1) / _FINITE_DIFF_STEP for name, ratio in ratios.items()}
    return Tangent(time, profile.parameters, elasticities)


def fitted_parameter_names() -> list[str]:
    """Return the names of the parameters that are fitted to step times."""
    return [name for name, parameter in slowdown_parameters().items() if parameter.spread]


@dataclass(frozen=True, slots=True)
class LinearizedStep:
    """A measured step time [s] and at least one tangent of its prediction."""

    table_name: str
    source: str
    measured_time: Seconds
    tangents: list[Tangent] = field(default_factory=list)

    def approximate_time(self, values: ParameterValues) -> Seconds:
        """Return the step time that the tangents predict [s]."""
        return max(tangent.evaluate(values) for tangent in self.tangents)


class Surrogate:
    """A piecewise-linear model of each run's predicted / measured step time.

    The ratio is the maximum of offset + slopes · parameter values over the run's tangents.

    Args:
        kept: Values that are not refitted, by held-out organisation. Those under "" apply to the
            fit on all runs, and to organisations that are not listed.
    """

    def __init__(self, rows: Sequence[LinearizedStep], kept: KeptValues | None = None) -> None:
        """Stack the tangents of all measured runs into slope and offset arrays."""
        self.names = fitted_parameter_names()
        self._kept = kept or {"": {}}
        self.table_names = np.array([step.table_name for step in rows])
        self.sources = np.array([step.source for step in rows])
        max_tangents = max(len(step.tangents) for step in rows)
        self._slopes = np.zeros((len(rows), max_tangents, len(self.names)))
        # Rows with fewer tangents are padded with planes at -inf, which never win the maximum.
        self._offsets = np.full((len(rows), max_tangents), -np.inf)
        for i, step in enumerate(rows):
            for j, (time, values, elasticities) in enumerate(step.tangents):
                ratio = time / step.measured_time
                self._offsets[i, j] = ratio * (1 - sum(elasticities.values()))
                for name, elasticity in elasticities.items():
                    self._slopes[i, j, self.names.index(name)] = ratio * elasticity / values[name]
        self._weights = _compute_run_weights(rows)

    def fit(self, held_out_source: str = "", disabled: Sequence[str] = ()) -> dict[str, float]:
        """Return the most probable parameter values, given bounded priors and a Cauchy loss.

        Args:
            held_out_source: An organisation whose runs are excluded.
            disabled: Parameters that are set to their `off` value instead of fitted.
        """
        definitions = [slowdown_parameters()[name] for name in self.names]
        fixed = dict(self._kept.get(held_out_source, self._kept[""]))
        fixed |= {name: slowdown_parameters()[name].off for name in disabled}
        if fixed.keys() >= set(self.names):
            return {name: fixed[name] for name in self.names}
        is_free = np.array([name not in fixed for name in self.names])
        values = np.array([fixed.get(name, 0.0) for name in self.names])
        log_prior = np.log([parameter.prior for parameter in definitions])[is_free]
        prior_std = np.array([parameter.spread for parameter in definitions])[is_free]
        with np.errstate(divide="ignore"):  # a lower bound of 0 is none
            log_bounds = np.log([parameter.bounds for parameter in definitions])[is_free].T
        weights = np.where(self.sources == held_out_source, 0.0, self._weights)
        scale = np.sqrt(weights) * _CAUCHY_SCALE / _NOISE_STD

        def scaled_errors(log_values: FloatArray) -> tuple[FloatArray, FloatArray]:
            values[is_free] = np.exp(log_values)
            ratios, slopes = self._ratios(values)
            elasticities = (slopes * values)[:, is_free] / ratios[:, None]
            return np.log(ratios) / _CAUCHY_SCALE, elasticities / _CAUCHY_SCALE

        # SciPy's `loss` would also apply to the priors, which must stay quadratic.
        def residuals(log_values: FloatArray) -> FloatArray:
            error, _ = scaled_errors(log_values)
            return np.append(scale * _cauchy_residuals(error), (log_values - log_prior) / prior_std)

        def jacobian(log_values: FloatArray) -> FloatArray:
            error, elasticities = scaled_errors(log_values)
            slope = scale * _cauchy_residual_slope(error)
            return np.vstack([slope[:, None] * elasticities, np.diag(1 / prior_std)])

        optimum = least_squares(
            residuals, log_prior, jacobian, bounds=tuple(log_bounds), x_scale=prior_std, ftol=1e-6
        )
        values[is_free] = np.exp(optimum.x)
        return {name: float(f"{value:.4g}") for name, value in zip(self.names, values, strict=True)}

    def fit_folds(self, disabled: Sequence[str] = ()) -> dict[str, dict[str, float]]:
        """Return, for each organisation, the parameter values fitted without its runs."""
        sources = sorted(set(self.sources.tolist()))
        return {source: self.fit(source, disabled) for source in sources}

    def held_out_errors(self, disabled: Sequence[str] = ()) -> FloatArray:
        """Return each run's step-time error when its organisation is held out of the fit."""
        errors = np.zeros(len(self.sources))
        for source, values in self.fit_folds(disabled).items():
            ratios, _ = self._ratios(np.array([*values.values()]))
            errors = np.where(self.sources == source, ratios - 1, errors)
        return errors

    def mean_error(self, errors: FloatArray) -> Ratio:
        """Return the mean absolute error, with rows weighted as in the fit."""
        return float(np.average(np.abs(errors), weights=self._weights))

    def _ratios(self, values: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return each run's predicted / measured step time and the gradient of that ratio."""
        planes = self._offsets + self._slopes @ values
        active_planes = np.arange(len(planes)), planes.argmax(axis=1)
        return np.maximum(planes[active_planes], _MIN_TIME_RATIO), self._slopes[active_planes]


def _compute_run_weights(rows: Sequence[LinearizedStep]) -> FloatArray:
    """Return run weights that sum to √(number of score files) for each organisation."""
    rows_per_table = Counter(step.table_name for step in rows)
    tables_per_source = Counter({step.table_name: step.source for step in rows}.values())
    return np.array(
        [
            1 / rows_per_table[step.table_name] / tables_per_source[step.source] ** 0.5
            for step in rows
        ]
    )


def _cauchy_residuals(errors: FloatArray) -> FloatArray:
    """Return residuals whose squares are the Cauchy loss, log(1 + error²)."""
    return np.asarray(np.sign(errors) * np.sqrt(np.log1p(errors**2)))


def _cauchy_residual_slope(errors: FloatArray) -> FloatArray:
    magnitudes = np.maximum(np.abs(errors), 1e-6)
    return np.asarray(magnitudes / (1 + magnitudes**2) / _cauchy_residuals(magnitudes))
