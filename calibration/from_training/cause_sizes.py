"""Solve one cause for the size at which it gives all measured times."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import exp, inf, sqrt
from typing import Any, NamedTuple

import numpy as np

from rehearsal.calibration.from_training.causes import (
    Cause,
    SizedCause,
    find_contradicted,
    select_changes,
)
from rehearsal.calibration.from_training.measured_times import NOISE, MeasuredTimes
from rehearsal.simulator.errors import RehearsalError
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

STRIKING_GAP = 2.0
"""The standard deviations between a cause's time and a further run's that strike the cause out."""

# The simulator's own error, as standard deviations of a log time. It is larger for a component than
# for a step, and grows with the slowdown, which exposes other bottlenecks.
_STEP_ERROR: Ratio = 0.01
_COMPONENT_ERROR: Ratio = 0.06
_SLOWDOWN_ERROR: Ratio = 0.09  # of the square of the log slowdown
_MAX_SLOWDOWN_ERROR: Ratio = 0.12
# The misfits of a run that avoids a cause. A cause of all runs ranks before it. A run on as many
# GPUs is taken to be on the same ones, unless nothing else fits.
_SMALLER_SKIP_MISFIT = 1.0
_SKIP_MISFIT = 10.0
_MIN_GAIN = 1.0  # in misfit, for a cause to explain anything
_MAX_MISFIT_AT_LIMIT = 2.0  # beyond it, a cause would need a size beyond its limits
_MAX_PREDICTIONS = 12
_TOLERANCE: Ratio = 0.003  # in log time; printed sizes have three digits
_MAX_SETTING_MISS: Ratio = 0.02  # in log time, up to which a setting is shown without a site error
_GRID_POINTS = 400  # between two predicted sizes
_SIZE_STEP: Ratio = 0.02  # in log size, for slopes
_MAX_SIZE_ERROR = 1.0  # in log size


class Evidence(NamedTuple):
    """A run, and the standard deviation of each of its log times under a right explanation."""

    run: MeasuredTimes
    stds: FloatArray

    @property
    def errors(self) -> FloatArray:
        """log(measured / predicted) of each quantity, or 0 if it says nothing."""
        return np.where(self.stds < inf, np.log(self.run.measured / self.run.predict()), 0.0)

    def misfit(self, times: FloatArray) -> FloatArray:
        """Return the sum of the squared standardized errors of each row of predicted times."""
        return np.asarray(((np.log(times / self.run.measured) / self.stds) ** 2).sum(axis=-1))


def weigh_run(run: MeasuredTimes, noise: FloatArray) -> Evidence:
    """Return a run with the model's error added to its noise."""
    errors = np.full(len(noise), _COMPONENT_ERROR)
    errors[0] = _STEP_ERROR
    slowdowns = np.log(run.measured / run.predict())
    return Evidence(run, np.sqrt(noise**2 + errors**2 + _compute_slowdown_error(slowdowns) ** 2))


def compute_step_std(slowdown: Ratio) -> Ratio:
    """Return what `weigh_run` will give a step that takes `slowdown` times its prediction."""
    (error,) = _compute_slowdown_error(np.log([slowdown]))
    return sqrt(NOISE**2 + _STEP_ERROR**2 + error**2)


def _compute_slowdown_error(log_slowdowns: FloatArray) -> FloatArray:
    return np.minimum(_SLOWDOWN_ERROR * log_slowdowns**2, _MAX_SLOWDOWN_ERROR)


def is_within_noise(misfit: float, evidence: Sequence[Evidence]) -> bool:
    """Return whether a right explanation with one size leaves this misfit 1 time in 22 or more."""
    num_free = max(sum(int((each.stds < inf).sum()) for each in evidence) - 1, 1)
    # The quantile of chi-squared, to within 10 %.
    return misfit <= (STRIKING_GAP - 1 + sqrt(num_free)) ** 2 + (num_free - 1) / 10


class Solution(NamedTuple):
    """A cause at the size that fits the runs best.

    Fields:
        reference: The run to which the size is relative.
        size_error: The standard deviation of the log size.
        times: The quantities of each run with the cause.
        fits: Whether they are the measured ones within noise, at a size that is not absurd.
        contradicts: The values that the plans state, and that cannot be true with it, by key.
        site_error: The small difference of the whole site beside which it was solved, if any.
    """

    cause: Cause
    reference: MeasuredTimes
    size: Ratio
    size_error: Ratio
    misfit: float
    times: Sequence[FloatArray]
    fits: bool
    contradicts: Mapping[str, Any]
    site_error: SizedCause | None = None

    def at_size(self, deviations: float = 0.0) -> SizedCause:
        """Return the cause at its size, or at some standard deviations from it."""
        size = self.size * exp(deviations * self.size_error)
        sized = self.cause.at_size(self.reference, max(size, self.cause.sizes[0]))
        if self.site_error is None:
            return sized
        others = {k: v for k, v in self.site_error.changes.items() if k not in sized.changes}
        return sized._replace(changes=sized.changes | others)


class _Response:
    """The quantities of all runs as a function of a cause's size, from a few predicted sizes."""

    def __init__(
        self, cause: Cause, reference: MeasuredTimes, evidence: Sequence[Evidence]
    ) -> None:
        self._cause = cause
        self._reference = reference
        self._evidence = evidence
        self.knots: dict[Ratio, list[FloatArray]] = {}

    def predict(self, size: Ratio) -> list[FloatArray]:
        """Predict all runs at a size, and keep the result as a knot."""
        changes = self._cause.at_size(self._reference, size).changes
        times = []
        for run, _ in self._evidence:
            times.append(run.predict())
            if self._cause.can_affect(run):
                with suppress(RehearsalError):  # a plan that refuses the keys cannot have the cause
                    times[-1] = run.predict(select_changes(self._cause, changes, run.plan))
            if self._cause.may_skip_runs and run.record.is_profiled and run.plan.world_size > 1:
                # The traced rank is probably not the slow one, and only waits for it.
                of_other_rank = np.r_[times[-1][0], run.predict()[1:]]
                times[-1] = of_other_rank
        self.knots[size] = times
        return times

    def interpolate(self, sizes: FloatArray) -> list[FloatArray]:
        """Return each run's quantities, with one row per size."""
        known = sorted(self.knots)
        return [
            np.column_stack([np.interp(sizes, known, column) for column in np.transpose(rows)])
            for rows in zip(*(self.knots[size] for size in known), strict=True)
        ]

    def choose_runs(self, times: Sequence[FloatArray]) -> tuple[FloatArray, list[FloatArray]]:
        """Return the misfit of some times, and the times, after the cause has skipped runs."""
        misfits = []
        chosen = []
        for each, with_cause in zip(self._evidence, times, strict=True):
            healthy = each.run.predict()
            misfit = each.misfit(with_cause)
            skipped = each.misfit(healthy) + self._get_skip_misfit(each.run)
            misfits.append(np.minimum(misfit, skipped))
            chosen.append(np.where(np.expand_dims(skipped < misfit, -1), healthy, with_cause))
        return np.asarray(np.sum(misfits, axis=0)), chosen

    def _get_skip_misfit(self, run: MeasuredTimes) -> float:
        if not self._cause.may_skip_runs:
            return inf
        is_smaller = run.plan.world_size < self._reference.plan.world_size
        return _SMALLER_SKIP_MISFIT if is_smaller else _SKIP_MISFIT

    def find_best_size(self) -> Ratio:
        """Return the size with the least misfit, by interpolation."""
        known = sorted(self.knots)
        sizes = np.geomspace(known[:-1], known[1:], _GRID_POINTS, axis=1).ravel()
        misfits, _ = self.choose_runs(self.interpolate(sizes))
        return float(sizes[misfits.argmin()])


def solve_cause(
    cause: Cause, reference: MeasuredTimes, evidence: Sequence[Evidence]
) -> Solution | None:
    """Return a cause at its best size, or None if no size brings the runs nearer their times."""
    response = _Response(cause, reference, evidence)
    errors = np.concatenate(
        [
            np.log(each.run.measured / times)[each.stds < inf]
            for each, times in zip(evidence, response.predict(1.0), strict=True)
        ]
    )
    size = 1.0
    if not (cause.setting and np.abs(errors).max() <= _MAX_SETTING_MISS):
        smallest, largest = cause.sizes
        response.predict(largest)
        if errors.min() < 0:
            response.predict(smallest)
        size = _refine_size(response)
    misfit, times = response.choose_runs(response.knots[size])
    if misfit >= sum(each.misfit(each.run.predict()) for each in evidence) - _MIN_GAIN:
        return None
    # At a limit, only noise excuses a miss, so that the printed size gives the measured time.
    misses = (
        Evidence(run, run.noise).misfit(row) for (run, _), row in zip(evidence, times, strict=True)
    )
    is_absurd = sum(misses) > _MAX_MISFIT_AT_LIMIT and np.isclose(size, cause.sizes).any()
    fits = not is_absurd and is_within_noise(float(misfit), evidence)
    size_error = _estimate_size_error(response, size, evidence) if fits else 0.0
    changes = cause.at_size(reference, size).changes
    contradicts: dict[str, Any] = {}
    for (run, _), row in zip(evidence, times, strict=True):
        if is_changed(run, row):
            contradicts |= find_contradicted(select_changes(cause, changes, run.plan), run)
    return Solution(cause, reference, size, size_error, float(misfit), times, fits, contradicts)


def is_changed(run: MeasuredTimes, times: FloatArray) -> bool:
    """Return whether a run's quantities with a cause differ from its predicted ones."""
    return not np.allclose(times, run.predict(), rtol=0.01)


def _refine_size(response: _Response) -> Ratio:
    """Return the best size, once the interpolation agrees with a prediction there."""
    last_error = inf
    while True:
        size = response.find_best_size()
        expected = np.concatenate(response.interpolate(np.array([size])), axis=1)
        error = np.abs(np.log(np.concatenate(response.predict(size)) / expected)).max()
        if error < _TOLERANCE or len(response.knots) >= _MAX_PREDICTIONS:
            return size
        # While a cause hides behind compute, the chord to the next knot advances only slowly.
        larger = min((known for known in response.knots if known > size), default=size)
        if error > last_error / 2:
            response.predict(sqrt(size * larger))
        last_error = error


def _estimate_size_error(response: _Response, size: Ratio, evidence: Sequence[Evidence]) -> Ratio:
    _, times = response.choose_runs(response.knots[size])
    _, larger = response.choose_runs(response.predict(size * exp(_SIZE_STEP)))
    precision = sum(
        ((np.log(after / before) / _SIZE_STEP / each.stds) ** 2).sum()
        for each, before, after in zip(evidence, times, larger, strict=True)
    )
    return 1 / sqrt(max(precision, _MAX_SIZE_ERROR**-2))
