"""Fit the constants of a profile to published step times.

The fit is least squares on log(predicted / measured) with the analytical engine, over the score
file rows that have `fit = true`. It optimizes the logs of the constants, which keeps them positive,
within the bounds in `calibration/fits`. Each file has the same total weight, and the soft_l1 loss
limits the influence of outliers.

The prediction interval comes from cross-validation on the same rows, with log step times linearized
at the full fit.

Limits: rows of one file resemble each other, so cross-validation underestimates the error on a new
cluster. Standard errors come from the linearized fit and are only indicative.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from rehearsal.calibration.fitting.dataset import FitDataset, RowMask, build_dataset, make_folds
from rehearsal.calibration.fitting.fit_config import FitConfig, read_fit_config
from rehearsal.calibration.fitting.least_squares import (
    LeastSquaresSolution,
    log_bounds,
    solve,
    solve_linearized,
)
from rehearsal.calibration.fitting.retiming import FloatArray
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.scoring.conformal import central_interval
from rehearsal.topologies.units import Ratio

_AT_BOUND_TOLERANCE = 0.002  # in log space


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ProfileFit:
    """The result of a profile fit.

    Fields:
        standard_errors: Of the log values; None for a constant at a bound.
        covariance: Of the log values that have a standard error.
        errors: predicted / measured - 1 for each row.
        held_out_errors: measured / predicted - 1 for each row, when held out.
    """

    config: FitConfig
    values: dict[str, float]
    standard_errors: dict[str, Ratio | None]
    covariance: FloatArray
    at_bound: tuple[str, ...]
    errors: FloatArray
    held_out_errors: FloatArray
    rows: FitDataset
    solution: LeastSquaresSolution

    def interval(self) -> tuple[float, float]:
        """Return the 90 % interval of the held-out errors, weighting files equally."""
        file_indices = self.rows.file_indices
        return central_interval(
            self.held_out_errors[file_indices == file_index]
            for file_index in np.unique(file_indices)
        )


def fit(config: FitConfig, rows: FitDataset) -> ProfileFit:
    """Fit the constants to `rows` and cross-validate them."""
    all_rows = np.ones(len(rows.ids), dtype=bool)
    initial = np.log([fitted.initial for fitted in config.fitted])
    solution = solve(config, rows, initial)
    linear_model = solution.linear_model
    held_out_errors = np.empty(len(rows.ids))
    for fold in make_folds(rows, config.num_folds):
        fold_optimum = solve_linearized(config, rows, ~fold, linear_model)
        times = linear_model.step_times(fold_optimum.x[np.newaxis], fold)
        held_out_errors[fold] = rows.measured_times[fold] / times[:, 0] - 1
    times = linear_model.step_times(solution.log_values[np.newaxis], all_rows)
    low, high = log_bounds(config)
    is_free = (solution.log_values > low + _AT_BOUND_TOLERANCE) & (
        solution.log_values < high - _AT_BOUND_TOLERANCE
    )
    covariance = _covariance(solution, is_free)
    names = [fitted.name for fitted in config.fitted]
    free_names = [name for name, keep in zip(names, is_free, strict=True) if keep]
    standard_errors = dict(zip(free_names, np.sqrt(np.diag(covariance)), strict=True))
    return ProfileFit(
        config=config,
        values=dict(zip(names, map(float, np.exp(solution.log_values)), strict=True)),
        standard_errors={
            name: float(standard_errors[name]) if name in standard_errors else None
            for name in names
        },
        covariance=covariance,
        at_bound=tuple(name for name in names if name not in free_names),
        errors=times[:, 0] / rows.measured_times - 1,
        held_out_errors=held_out_errors,
        rows=rows,
        solution=solution,
    )


def _covariance(solution: LeastSquaresSolution, is_free: RowMask) -> FloatArray:
    """Return the covariance of the log constants that are not at a bound.

    s² (JᵀJ)⁻¹ with s² = 2 · cost / (rows - constants).
    """
    jacobian = solution.jacobian[:, is_free]
    num_rows, num_constants = jacobian.shape
    variance = 2 * solution.cost / max(1, num_rows - num_constants)
    inverse = np.linalg.pinv(jacobian.T @ jacobian)
    return np.asarray(variance * inverse, dtype=np.float64)


def fit_named(name: str) -> ProfileFit:
    """Run the fit described by `calibration/fits/NAME.toml`."""
    config = read_fit_config(name)
    files = read_score_files(config.score_files)
    rows = build_dataset(files, config.initial_profile())
    return fit(config, rows)
