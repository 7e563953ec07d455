"""Constants that suit some rows best: weighted least squares under a soft loss.

The residual of a row is log(predicted / measured); see `profile.py` for why.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
from scipy.optimize import OptimizeResult, least_squares

from rehearsal.calibration.fitting.declaration import Declaration
from rehearsal.calibration.fitting.repricing import Numbers, with_constants
from rehearsal.calibration.fitting.rows import Chosen, Rows

_STEP = 1e-4  # of a log, for derivatives
_MARGIN = 0.0002  # of a log: the solver wants to begin inside the bounds
_LARGEST_CHANGE = 0.0005  # of a log, at which the fit has converged
_SOLVED = 1e-8  # the same of each round
_REACH = 0.5  # of a log, within which lines are taken to be straight
_MAX_ROUNDS = 12


@dataclass(frozen=True, slots=True, eq=False)
class Near:
    """Logs of all rows' step times near some constants, as straight lines.

    Fields:
        logs: of those constants.
        times: logs of the step times there.
        slopes: of `times`, a column a constant.
    """

    logs: Numbers
    times: Numbers
    slopes: Numbers

    def step_times(self, logs: Numbers, used: Chosen) -> Numbers:
        """Step times of the rows in `used`, a column for each row of `logs` [s]."""
        moved = self.slopes[used] @ (logs - self.logs).T
        return np.asarray(np.exp(self.times[used][:, np.newaxis] + moved))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Solution:
    """Fitted constants.

    Fields:
        logs: of the constants, in the order of the declaration.
        cost: half the weighted loss, in units of the loss scale [1].
        jacobian: of the weighted residuals, a column a constant.
        near: step times around them.
        evaluations: of all rows [1].
    """

    logs: Numbers
    cost: float
    jacobian: Numbers
    near: Near
    evaluations: int


class Problem:
    """The weighted residuals as a function of the logs of the constants."""

    def __init__(
        self, declaration: Declaration, rows: Rows, used: Chosen, near: Near | None = None
    ) -> None:
        self._declaration, self._rows, self._used = declaration, rows, used
        self._near = near
        self._base = declaration.start_profile()
        self._weights = np.sqrt(rows.weights(used)[used])
        self._logs: Numbers | None = None
        self._residuals = np.empty(0)
        self.evaluations = 0

    def step_times(self, logs: Numbers) -> Numbers:
        """Step times, a column for each row of `logs` [s]."""
        if self._near is not None:
            return self._near.step_times(logs, self._used)
        names = [fitted.name for fitted in self._declaration.fitted]
        values = dict(zip(names, np.exp(logs).T, strict=True))
        profile = with_constants(self._base, self._declaration.values(values))
        self.evaluations += len(logs)
        return self._rows.step_times(profile, len(logs), self._used)

    def near(self, logs: Numbers) -> Near:
        """Straight lines through the step times at one set of constants."""
        at = np.vstack([logs, logs + _STEP * np.eye(len(logs))])
        times = np.log(self.step_times(at))
        return Near(logs, times[:, 0], (times[:, 1:] - times[:, :1]) / _STEP)

    def weighted(self, logs: Numbers) -> Numbers:
        """Sign(u) √(w ρ(u)), ρ(u) = 2 (√(1 + u²) - 1), u = residual / scale."""
        times = self.step_times(logs)
        measured = self._rows.measured[self._used][:, np.newaxis]
        u = np.log(times / measured) / self._declaration.loss_scale
        loss = 2 * (np.sqrt(1 + u**2) - 1)
        weighted: Numbers = self._weights[:, np.newaxis] * np.sign(u) * np.sqrt(loss)
        return weighted

    def residuals(self, logs: Numbers) -> Numbers:
        """Weighted residuals of one set of constants."""
        if self._logs is None or not np.array_equal(logs, self._logs):
            self._logs = logs.copy()
            self._residuals = self.weighted(logs[np.newaxis])[:, 0]
        return self._residuals

    def jacobian(self, logs: Numbers) -> Numbers:
        """Derivatives of the weighted residuals, a column a constant."""
        base = self.residuals(logs)
        moved = logs + _STEP * np.eye(len(logs))
        return (self.weighted(moved) - base[:, np.newaxis]) / _STEP


def solve(declaration: Declaration, rows: Rows, start: Numbers) -> Solution:
    """The least-squares constants on all rows, from a first guess.

    The logs of step times are nearly straight lines in those of the constants. So each
    round solves for straight lines through the constants of the last one, within reach
    of them, until they stay where they are.
    """
    everything = np.ones(len(rows.ids), dtype=bool)
    low, high = bounds(declaration)
    problem = Problem(declaration, rows, everything)
    near = problem.near(np.clip(start, low + _MARGIN, high - _MARGIN))
    found = solve_near(declaration, rows, everything, near)
    for _ in range(_MAX_ROUNDS):
        if np.abs(found.x - near.logs).max() < _LARGEST_CHANGE:
            break
        near = problem.near(found.x)
        found = solve_near(declaration, rows, everything, near)
    return Solution(
        logs=found.x,
        cost=float(found.cost),
        jacobian=found.jac,
        near=near,
        evaluations=problem.evaluations,
    )


def solve_near(declaration: Declaration, rows: Rows, used: Chosen, near: Near) -> OptimizeResult:
    """The constants that suit the rows in `used` best, if step times are as `near`."""
    low, high = bounds(declaration)
    problem = Problem(declaration, rows, used, near)
    return least_squares(
        problem.residuals,
        near.logs,
        jac=problem.jacobian,
        bounds=(np.maximum(low, near.logs - _REACH), np.minimum(high, near.logs + _REACH)),
        method="trf",
        x_scale=1.0,
        xtol=_SOLVED,
        ftol=_SOLVED,
    )


def bounds(declaration: Declaration) -> tuple[Numbers, Numbers]:
    """Logs of the lowest and highest values of the fitted constants."""
    low: Numbers = np.array([math.log(one.low) for one in declaration.fitted])
    high: Numbers = np.array([math.log(one.high) for one in declaration.fitted])
    return low, high
