"""Fitting the constants of a profile to published step times.

Least squares on log(predicted ÷ measured), by the exact analytical engine, over the
rows that score files mark as fitted on. The logs of the constants are moved, so that
they stay positive, between declared bounds (`calibration/fits`). Each file has the
same total weight. The loss is soft_l1, so that a row that nobody understands does not
bend all the others.

The interval of predictions comes from cross-validation within the same rows: each row
is predicted by constants that were fitted without it, with the logs of step times as
straight lines through the fit on all.

Limits: rows of one file resemble each other, so cross-validation is kinder than a new
cluster would be. Standard errors are from the linearised fit, and indicative.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from rehearsal.calibration.fitting.declaration import Declaration, read_declaration
from rehearsal.calibration.fitting.least_squares import Solution, bounds, solve, solve_near
from rehearsal.calibration.fitting.repricing import Numbers
from rehearsal.calibration.fitting.rows import Chosen, Rows, folds, lowered_rows
from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.scoring.conformal import interval
from rehearsal.topologies.units import Ratio

_AT_BOUND = 0.002  # of a log: a constant so near a bound is said to be at it


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Fit:
    """Everything a profile file says.

    Fields:
        declaration: what was asked for.
        values: of the fitted constants, by name.
        standard_errors: of their logs; None for one at a bound [1].
        covariance: of the logs of those that have a standard error.
        at_bound: names of constants that stopped at a bound.
        errors: predicted ÷ measured - 1 of the rows fitted on [1].
        held_out: measured ÷ predicted - 1 of each row, by a fit without it [1].
        rows: fitted on.
        solution: of the fit on all of them.
    """

    declaration: Declaration
    values: dict[str, float]
    standard_errors: dict[str, Ratio | None]
    covariance: Numbers
    at_bound: tuple[str, ...]
    errors: Numbers
    held_out: Numbers
    rows: Rows
    solution: Solution

    def interval(self) -> tuple[float, float]:
        """Interval of `held_out` for nine in ten rows; every file counts the same."""
        groups = self.rows.groups
        return interval(self.held_out[groups == file] for file in np.unique(groups))


def fit(declaration: Declaration, rows: Rows) -> Fit:
    """Constants that suit `rows` best."""
    everything = np.ones(len(rows.ids), dtype=bool)
    start = np.log([fitted.start for fitted in declaration.fitted])
    solution = solve(declaration, rows, start)
    near = solution.near
    held_out = np.empty(len(rows.ids))
    for fold in folds(rows, declaration.folds):
        one = solve_near(declaration, rows, ~fold, near)
        times = near.step_times(one.x[np.newaxis], fold)
        held_out[fold] = rows.measured[fold] / times[:, 0] - 1
    times = near.step_times(solution.logs[np.newaxis], everything)
    low, high = bounds(declaration)
    is_free = (solution.logs > low + _AT_BOUND) & (solution.logs < high - _AT_BOUND)
    covariance = _covariance(solution, is_free)
    names = [fitted.name for fitted in declaration.fitted]
    free = [name for name, yes in zip(names, is_free, strict=True) if yes]
    deviations = dict(zip(free, np.sqrt(np.diag(covariance)), strict=True))
    return Fit(
        declaration=declaration,
        values=dict(zip(names, map(float, np.exp(solution.logs)), strict=True)),
        standard_errors={
            name: float(deviations[name]) if name in deviations else None for name in names
        },
        covariance=covariance,
        at_bound=tuple(name for name in names if name not in free),
        errors=times[:, 0] / rows.measured - 1,
        held_out=held_out,
        rows=rows,
        solution=solution,
    )


def _covariance(solution: Solution, is_free: Chosen) -> Numbers:
    """Covariance of the logs of constants that are at no bound.

    s² (JᵀJ)⁻¹ with s² = 2 · cost / (rows - constants).
    """
    jacobian = solution.jacobian[:, is_free]
    rows, constants = jacobian.shape
    variance = 2 * solution.cost / max(1, rows - constants)
    inverse = np.linalg.pinv(jacobian.T @ jacobian)
    return np.asarray(variance * inverse, dtype=np.float64)


def fit_named(name: str) -> Fit:
    """Fit that `calibration/fits/NAME.toml` declares."""
    declaration = read_declaration(name)
    files = read_score_files(declaration.on)
    rows = lowered_rows(files, declaration.start_profile())
    return fit(declaration, rows)
