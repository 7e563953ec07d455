"""Choose the ends of the unknowns that give the best interval score, and the budget's share.

The score of an interval is its width, plus a penalty for the distance of each miss. It is lowest
where the interval holds 90 % of the observations. Several unknowns look alike in so few tables, and
some matter in only one. Each end is therefore also drawn towards its prior.
"""

from __future__ import annotations

from math import log

import numpy as np
from scipy.optimize import minimize_scalar

from rehearsal.simulator.prediction.intervals.table import Unknown
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio
from tools.fitting.unknowns.observations import TIMES, Ends, Observations
from tools.fitting.unknowns.runs import list_values

_MISS_RATE: Ratio = 0.1
_BUDGET_COVERAGE: Ratio = 0.8
_TIME_WEIGHT = 2.0  # of a table's times, against its pairs of one kind
_PRIOR_WEIGHT = 1.5  # of the squared log of an end ÷ its prior, against the mean score
_NUM_ROUNDS = 5
_TOLERANCE = 0.002


def fit_ends(observations: Observations, weights: FloatArray) -> Ends:
    """Return the ends of all unknowns, of which those with a prior are fitted one at a time."""
    weights = np.where(observations.groups == TIMES, _TIME_WEIGHT, 1.0) * weights
    weights /= weights.sum()
    unknowns = observations.unknowns
    ends = {
        name: {"fast": row.fast, "slow": row.slow, **row.prior} for name, row in unknowns.items()
    }
    squares = {name: observations.square_shifts(name, **ends[name]) for name in ends}
    for _ in range(_NUM_ROUNDS):
        for name, row in unknowns.items():
            others = np.sum([squares[other] for other in squares if other != name], axis=0)
            for side in row.prior:
                ends[name][side] = _fit_end(observations, weights, others, row, ends[name], side)
            squares[name] = observations.square_shifts(name, **ends[name])
    return ends


def _fit_end(  # noqa: PLR0913, PLR0917 - the state of the fit, and one end
    observations: Observations,
    weights: FloatArray,
    others: FloatArray,
    unknown: Unknown,
    ends: dict[str, float],
    side: str,
) -> float:
    """Return the best value of one end, given the squared shifts of the `others`."""

    def score(value: float) -> float:
        squares = observations.square_shifts(unknown.name, **(ends | {side: value}))
        low, high = observations.combine(others + squares)
        errors = observations.errors
        distances = np.maximum(low - errors, 0.0) + np.maximum(errors - high, 0.0)
        mean_score = float(weights @ (high - low + 2 / _MISS_RATE * distances))
        return mean_score + _PRIOR_WEIGHT * log(value / unknown.prior[side]) ** 2

    values = list_values(unknown)
    bounds = (values[0], 1.0) if side == "fast" else (1.0, values[-1])
    best = minimize_scalar(score, bounds=bounds, options={"xatol": _TOLERANCE})
    return round(float(best.x), 2)


def fit_budget_share(observations: Observations, weights: FloatArray, ends: Ends) -> Ratio:
    """Return the share of the way to the slow end under which four times in five lie."""
    _, high = observations.find_ranges(ends)
    is_time = observations.groups == TIMES
    shares = observations.errors[is_time] / high[is_time]
    return round(find_quantile(shares, weights[is_time], _BUDGET_COVERAGE), 2)


def find_quantile(values: FloatArray, weights: FloatArray, share: Ratio) -> float:
    """Return the least value up to which a share of all weight lies."""
    order = np.argsort(values)
    totals = np.cumsum(weights[order])
    return float(values[order][np.searchsorted(totals, share * totals[-1])])
