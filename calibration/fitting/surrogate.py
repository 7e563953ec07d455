"""Cached tangents of many step times, on which a fit costs milliseconds.

A step time is the longest of many paths, each linear in the parameters. So the largest
of several tangents approximates it, also where a job turns from compute-bound to
launch-bound. `refine` checks the approximation against true predictions, and adds a
tangent wherever it is off.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import least_squares

from rehearsal.calibration.fitting.sensitivity import Linear
from rehearsal.topologies.layers import Values, parameters
from rehearsal.topologies.units import Ratio, Seconds

Numbers = NDArray[np.float64]
Chosen = NDArray[np.bool_]

_NOISE: Ratio = 0.05  # of the log error of a source with one table
_KNEE: Ratio = 0.08  # log error from which the Cauchy loss discounts a row
_SHORTEST: Ratio = 0.1  # of the measured time; far from its point a tangent is negative


def fitted_names() -> list[str]:
    """Names of the parameters that step times determine."""
    return [name for name, each in parameters().items() if each.spread]


@dataclass(frozen=True, slots=True)
class Measured:
    """A measured step, with tangents of its prediction.

    Fields:
        table, source: that it belongs to.
        time: measured [s].
        tangents: at least one.
    """

    table: str
    source: str
    time: Seconds
    tangents: list[Linear] = field(default_factory=list)

    def approximated(self, values: Values) -> Seconds:
        """The predicted time by the tangents [s]."""
        return max(tangent.at(values) for tangent in self.tangents)


class Surrogate:
    """The tangents of all rows as arrays: predicted / measured = max(b + A v)."""

    def __init__(self, rows: Sequence[Measured]) -> None:
        """Gather the rows' tangents as they are now."""
        self.names = fitted_names()
        self.tables = np.array([row.table for row in rows])
        self.sources = np.array([row.source for row in rows])
        depth = max(len(row.tangents) for row in rows)
        self._slopes = np.zeros((len(rows), depth, len(self.names)))
        self._offsets = np.full((len(rows), depth), -np.inf)
        for i, row in enumerate(rows):
            for j, (time, values, shares) in enumerate(row.tangents):
                ratio = time / row.time
                own = {n: shares[n] for n in self.names if n in shares}
                self._offsets[i, j] = ratio * (1 - sum(own.values()))
                self._slopes[i, j] = [
                    ratio * own[name] / values[name] if name in own else 0.0 for name in self.names
                ]
        self._weights = _weights(rows)

    def fit(self, without: str = "", off: Sequence[str] = ()) -> dict[str, float]:
        """Most probable values under their priors and a Cauchy loss on log errors.

        Args:
            without: source that is left out.
            off: parameters that are switched off instead of fitted.
        """
        declared = [parameters()[name] for name in self.names]
        is_free = np.array([name not in off for name in self.names])
        values = np.array([each.off for each in declared], dtype=float)
        prior = np.log([each.prior for each in declared])[is_free]
        spread = np.array([each.spread for each in declared])[is_free]
        scale = np.sqrt(self._weights * (self.sources != without)) * _KNEE / _NOISE

        def errors(logs: Numbers) -> tuple[Numbers, Numbers]:
            values[is_free] = np.exp(logs)
            ratios, slopes = self._ratios(values)
            shares = (slopes * values)[:, is_free] / ratios[:, None]
            return np.log(ratios) / _KNEE, shares / _KNEE

        # The priors stay quadratic, so the loss is in the residuals and not SciPy's.
        def residuals(logs: Numbers) -> Numbers:
            error, _ = errors(logs)
            return np.append(scale * _robust(error), (logs - prior) / spread)

        def jacobian(logs: Numbers) -> Numbers:
            error, shares = errors(logs)
            slope = scale * _robust_slope(error)
            return np.vstack([slope[:, None] * shares, np.diag(1 / spread)])

        found = least_squares(residuals, prior, jacobian, x_scale=spread, ftol=1e-6)
        values[is_free] = np.exp(found.x)
        return {name: float(f"{value:.4g}") for name, value in zip(self.names, values, strict=True)}

    def folds(self, off: Sequence[str] = ()) -> dict[str, dict[str, float]]:
        """Values fitted without each source, by source."""
        sources = sorted(set(self.sources.tolist()))
        return {source: self.fit(source, off) for source in sources}

    def left_out_errors(self, off: Sequence[str] = ()) -> Numbers:
        """Predicted / measured - 1 of each row, with its source left out."""
        errors = np.zeros(len(self.sources))
        for source, values in self.folds(off).items():
            ratios, _ = self._ratios(np.array([*values.values()]))
            errors = np.where(self.sources == source, ratios - 1, errors)
        return errors

    def mean_error(self, errors: Numbers) -> Ratio:
        """Mean absolute error, with rows weighted as in the fit [1]."""
        return float(np.average(np.abs(errors), weights=self._weights))

    def _ratios(self, values: Numbers) -> tuple[Numbers, Numbers]:
        """Predicted / measured of each row, and its gradient."""
        planes = self._offsets + self._slopes @ values
        highest = np.arange(len(planes)), planes.argmax(axis=1)
        return np.maximum(planes[highest], _SHORTEST), self._slopes[highest]


def _weights(rows: Sequence[Measured]) -> Numbers:
    """A source weighs the square root of its number of tables, shared evenly."""
    sizes = Counter(row.table for row in rows)
    tables = Counter({row.table: row.source for row in rows}.values())
    return np.array([1 / sizes[row.table] / tables[row.source] ** 0.5 for row in rows])


def _robust(errors: Numbers) -> Numbers:
    """Residuals whose squares are the Cauchy loss, log(1 + error²)."""
    return np.asarray(np.sign(errors) * np.sqrt(np.log1p(errors**2)))


def _robust_slope(errors: Numbers) -> Numbers:
    """Derivative of `_robust`."""
    sizes = np.maximum(np.abs(errors), 1e-6)
    return np.asarray(sizes / (1 + sizes**2) / _robust(sizes))
