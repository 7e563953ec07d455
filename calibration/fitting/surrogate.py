"""A piecewise-linear surrogate of many step times, which is fast to fit.

A step time is the longest of many paths, each linear in the parameters. The maximum of several
tangents therefore approximates it, even where a job turns from compute-bound to launch-bound. The
joint fit checks the surrogate against full predictions and adds a tangent wherever it is
inaccurate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.calibration.fitting.sensitivity import Tangent
from rehearsal.topologies.layers import ParameterValues, layer_parameters
from rehearsal.topologies.units import Ratio, Seconds

FloatArray = NDArray[np.float64]
RowMask = NDArray[np.bool_]

_NOISE_STD: Ratio = 0.05  # of the log error of a source with one table
_CAUCHY_SCALE: Ratio = 0.08  # log error from which the Cauchy loss discounts a row
_MIN_TIME_RATIO: Ratio = 0.1  # floor: a distant tangent can be negative


def fitted_parameter_names() -> list[str]:
    """Return the names of the parameters that are fitted to step times."""
    return [name for name, parameter in layer_parameters().items() if parameter.spread]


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
    """The tangents of all rows as arrays: predicted / measured = max(b + A v)."""

    def __init__(self, rows: Sequence[LinearizedStep]) -> None:
        """Copy the rows' current tangents into arrays."""
        self.names = fitted_parameter_names()
        self.table_names = np.array([row.table_name for row in rows])
        self.sources = np.array([row.source for row in rows])
        max_tangents = max(len(row.tangents) for row in rows)
        self._slopes = np.zeros((len(rows), max_tangents, len(self.names)))
        self._offsets = np.full((len(rows), max_tangents), -np.inf)
        for i, row in enumerate(rows):
            for j, (time, values, elasticities) in enumerate(row.tangents):
                ratio = time / row.measured_time
                fitted_elasticities = {
                    name: elasticities[name] for name in self.names if name in elasticities
                }
                self._offsets[i, j] = ratio * (1 - sum(fitted_elasticities.values()))
                self._slopes[i, j] = [
                    ratio * fitted_elasticities[name] / values[name]
                    if name in fitted_elasticities
                    else 0.0
                    for name in self.names
                ]
        self._weights = _row_weights(rows)

    def fit(self, held_out_source: str = "", disabled: Sequence[str] = ()) -> dict[str, float]:
        """Return the MAP parameter values under a Cauchy loss on log errors.

        Args:
            held_out_source: A source whose rows are excluded.
            disabled: Parameters that are switched off instead of fitted.
        """
        definitions = [layer_parameters()[name] for name in self.names]
        is_free = np.array([name not in disabled for name in self.names])
        values = np.array([parameter.off for parameter in definitions], dtype=float)
        log_prior = np.log([parameter.prior for parameter in definitions])[is_free]
        prior_std = np.array([parameter.spread for parameter in definitions])[is_free]
        scale = (
            np.sqrt(self._weights * (self.sources != held_out_source)) * _CAUCHY_SCALE / _NOISE_STD
        )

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

        optimum = least_squares(residuals, log_prior, jacobian, x_scale=prior_std, ftol=1e-6)
        values[is_free] = np.exp(optimum.x)
        return {name: float(f"{value:.4g}") for name, value in zip(self.names, values, strict=True)}

    def fit_folds(self, disabled: Sequence[str] = ()) -> dict[str, dict[str, float]]:
        """Return the values fitted with each source held out, by source."""
        sources = sorted(set(self.sources.tolist()))
        return {source: self.fit(source, disabled) for source in sources}

    def held_out_errors(self, disabled: Sequence[str] = ()) -> FloatArray:
        """Return predicted / measured - 1 of each row, with its source held out."""
        errors = np.zeros(len(self.sources))
        for source, values in self.fit_folds(disabled).items():
            ratios, _ = self._ratios(np.array([*values.values()]))
            errors = np.where(self.sources == source, ratios - 1, errors)
        return errors

    def mean_error(self, errors: FloatArray) -> Ratio:
        """Return the mean absolute error, with rows weighted as in the fit."""
        return float(np.average(np.abs(errors), weights=self._weights))

    def _ratios(self, values: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return predicted / measured of each row, and its gradient."""
        planes = self._offsets + self._slopes @ values
        active_planes = np.arange(len(planes)), planes.argmax(axis=1)
        return np.maximum(planes[active_planes], _MIN_TIME_RATIO), self._slopes[active_planes]


def _row_weights(rows: Sequence[LinearizedStep]) -> FloatArray:
    """Weight each source by the square root of its table count, split evenly."""
    rows_per_table = Counter(row.table_name for row in rows)
    tables_per_source = Counter({row.table_name: row.source for row in rows}.values())
    return np.array(
        [1 / rows_per_table[row.table_name] / tables_per_source[row.source] ** 0.5 for row in rows]
    )


def _cauchy_residuals(errors: FloatArray) -> FloatArray:
    """Return residuals whose squares are the Cauchy loss, log(1 + error²)."""
    return np.asarray(np.sign(errors) * np.sqrt(np.log1p(errors**2)))


def _cauchy_residual_slope(errors: FloatArray) -> FloatArray:
    magnitudes = np.maximum(np.abs(errors), 1e-6)
    return np.asarray(magnitudes / (1 + magnitudes**2) / _cauchy_residuals(magnitudes))
