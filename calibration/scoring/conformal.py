"""Intervals from the errors of others: conformal prediction by sources.

Rows of one source err alike, so each source counts as much as any other, however many
rows it has: its distribution of errors is one of those that are averaged (CDF pooling,
Dunn, Wasserman and Ramdas, arXiv:1809.07441). That needs no law of errors.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.units import Ratio

Numbers = NDArray[np.float64]

Sources = Mapping[str, Sequence[float]]
"""Errors by source."""

_ENOUGH = 12  # sources, for an interval of their own

LEVEL: Ratio = 0.9
"""Share of new rows that an interval is to hold."""


def interval(
    sources: Iterable[Sequence[float] | Numbers], level: Ratio = LEVEL
) -> tuple[float, float]:
    """Both ends of the interval for a row of a new source.

    As many rows are left out above it as below. The quantiles are those of split
    conformal prediction, (1 + level) / 2 · (1 + 1 / n), where n is the effective number
    of rows, (Σ w)² / Σ w². That takes rows of a source as independent: where sources
    differ twice as much as their rows do, a dozen of them give 87 % instead of 90 %.

    Args:
        sources: errors of each, at least one.
        level: share of new rows that it is to hold [1].
    """
    groups = [np.asarray(errors, dtype=float) for errors in sources]
    errors = np.concatenate(groups)
    weights = np.concatenate([np.full(len(g), 1 / len(g)) for g in groups])
    weights /= weights.sum()
    part = min(1.0, (1 + level) / 2 * (1 + float((weights**2).sum())))
    return -_quantile(-errors, weights, part), _quantile(errors, weights, part)


def _quantile(values: Numbers, weights: Numbers, part: Ratio) -> float:
    """Least value that, with all below, has at least `part` of the weights."""
    order = np.argsort(values)
    reached = np.cumsum(weights[order])
    place = int(np.searchsorted(reached, part - 1e-9))  # sums of weights are rounded
    return float(values[order][min(place, len(values) - 1)])


def left_out(sources: Mapping[str, Sequence[float]], name: str) -> list[Sequence[float]]:
    """Errors of all sources but one; of all if it is none of them, or the only one."""
    return [errors for each, errors in sources.items() if each != name] or [*sources.values()]


def shortest(sources: Sources, pool: Sources) -> tuple[float, float]:
    """The shortest interval with `LEVEL` of the weight, for skewed errors.

    Args:
        sources: errors of a class, each source with the same weight.
        pool: errors of a wider class. They make up the weight of a dozen sources, so
            that a class with few sources does not get too narrow an interval.
    """
    missing = max(_ENOUGH - len(sources), 0) / len(pool)
    groups = [(1.0, each) for each in sources.values()]
    groups += [(missing, each) for each in pool.values() if missing]
    errors = np.concatenate([each for _, each in groups])
    weights = np.concatenate([np.full(len(e), w / len(e)) for w, e in groups])
    order = np.argsort(errors, kind="stable")
    errors, weights = errors[order], weights[order] / weights.sum()
    reached = np.cumsum(weights)
    # Half the conformal correction for n sources, as a source's rows differ too.
    part = LEVEL * (1 + 0.5 / max(len(sources), _ENOUGH))
    last = np.searchsorted(reached, reached - weights + part - 1e-9)
    (first,) = np.nonzero(last < len(errors))
    best = first[np.argmin(errors[last[first]] - errors[first])]
    return float(errors[best]), float(errors[last[best]])


def ends(sources: Sources, pool: Sources) -> tuple[float, float]:
    """The interval of a class: `shortest` if it has a pool, else the central one."""
    return shortest(sources, pool) if pool else interval(sources.values())


def without(sources: Sources, name: str, pool: Sources) -> tuple[float, float]:
    """The same from all sources but one."""
    others, rest = (
        {source: errors for source, errors in each.items() if source != name}
        for each in (sources, pool)
    )
    return shortest(others, rest) if rest else interval(left_out(sources, name))


def coverage(sources: Sources, pool: Sources | None = None) -> Ratio:
    """Share of a source's rows in the interval of the others, averaged over sources."""
    shares = []
    for name, errors in sources.items():
        low, high = without(sources, name, pool or {})
        shares.append(sum(low <= error <= high for error in errors) / len(errors))
    return sum(shares) / len(shares)
