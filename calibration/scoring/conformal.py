"""Conformal prediction intervals from errors grouped by source (who measured them).

Rows of one source have correlated errors, so every source has the same weight regardless of its row
count: the sources' error distributions are averaged (CDF pooling; Dunn, Wasserman and Ramdas,
arXiv:1809.07441). No distribution is assumed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import Ratio

ErrorsBySource = Mapping[str, Sequence[float]]

_MIN_SOURCES = 12  # with fewer, a class borrows from the pool

COVERAGE_LEVEL: Ratio = 0.9  # target fraction of new rows inside an interval
NO_MIN_BOUNDS = (math.inf, -math.inf)


def central_interval(
    error_groups: Iterable[Sequence[float] | FloatArray], level: Ratio = COVERAGE_LEVEL
) -> tuple[float, float]:
    """Return the equal-tailed error interval for a measurement by a new organisation.

    Each end is the split conformal quantile (1 + level) / 2 · (1 + 1 / n). Here n = (Σ w)² / Σ w²
    is the effective number of errors, and the weights w sum to one per organisation. Errors are
    treated as independent: if organisations vary twice as much as their runs, twelve of them give
    87 % coverage instead of 90 %.

    Args:
        error_groups: The errors of each organisation; at least one.
        level: The target coverage.
    """
    groups = [np.asarray(errors, dtype=float) for errors in error_groups]
    errors = np.concatenate(groups)
    weights = np.concatenate([np.full(len(group), 1 / len(group)) for group in groups])
    weights /= weights.sum()
    quantile = min(1.0, (1 + level) / 2 * (1 + float((weights**2).sum())))
    low = -_weighted_quantile(-errors, weights, quantile)
    return low, _weighted_quantile(errors, weights, quantile)


def _weighted_quantile(values: FloatArray, weights: FloatArray, quantile: Ratio) -> float:
    """Return the smallest value whose cumulative weight reaches `quantile`."""
    order = np.argsort(values)
    cumulative = np.cumsum(weights[order])
    index = int(np.searchsorted(cumulative, quantile - 1e-9))  # allow for rounding
    return float(values[order][min(index, len(values) - 1)])


def shortest_interval(
    errors_by_source: ErrorsBySource,
    pool: ErrorsBySource,
    min_sources: int = _MIN_SOURCES,
    level: Ratio | None = None,
) -> tuple[float, float]:
    """Return the shortest interval that holds a given fraction of the weighted errors.

    Args:
        errors_by_source: Prediction errors by organisation; each organisation has weight 1.
        pool: Errors of a wider class of predictions. With fewer than `min_sources` organisations
            they supply the missing weight, so that the interval is not too narrow.
        level: That fraction. By default, the one that gives `COVERAGE_LEVEL` on a new organisation.
    """
    pool_weight = max(min_sources - len(errors_by_source), 0) / len(pool)
    groups = [(1.0, source_errors) for source_errors in errors_by_source.values()]
    groups += [(pool_weight, source_errors) for source_errors in pool.values() if pool_weight]
    errors = np.concatenate([group for _, group in groups])
    weights = np.concatenate([np.full(len(group), weight / len(group)) for weight, group in groups])
    order = np.argsort(errors, kind="stable")
    errors = errors[order]
    weights = weights[order] / weights.sum()
    cumulative = np.cumsum(weights)
    # Half the conformal correction for n sources, as a source's rows differ too.
    target_weight = level or COVERAGE_LEVEL * (1 + 0.5 / max(len(errors_by_source), min_sources))
    upper_indices = np.searchsorted(cumulative, cumulative - weights + target_weight - 1e-9)
    (lower_indices,) = np.nonzero(upper_indices < len(errors))
    best = lower_indices[np.argmin(errors[upper_indices[lower_indices]] - errors[lower_indices])]
    return float(errors[best]), float(errors[upper_indices[best]])


def fit_bounds(
    errors_by_source: ErrorsBySource,
    pool: ErrorsBySource,
    min_bounds: tuple[float, float] = NO_MIN_BOUNDS,
    *,
    held_out: str | None = None,
) -> tuple[float, float]:
    """Return the bounds of the prediction interval for a kind's errors.

    Args:
        pool: As in `shortest_interval`. If it is empty, the interval is the equal-tailed one.
        min_bounds: The interval is extended to include them.
        held_out: An organisation whose errors are ignored, unless there are no others.
    """
    other_sources, other_pool = (
        {source: errors for source, errors in group.items() if source != held_out}
        for group in (errors_by_source, pool)
    )
    if other_pool:
        low, high = shortest_interval(other_sources, other_pool)
    else:
        low, high = central_interval((other_sources or errors_by_source).values())
    return min(low, min_bounds[0]), max(high, min_bounds[1])
