"""Reconstruct the errors of single runs from the summary of first scores.

Only each table's bias and each kind's median error are known. A table's runs are taken to scatter
log-normally around its bias, by as much as reproduces that median, within limits.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import exp
from statistics import NormalDist, fmean, median

from rehearsal.calibration.scoring.conformal import (
    COVERAGE_LEVEL,
    ErrorsBySource,
    shortest_interval,
)
from rehearsal.simulator.prediction.intervals.first_scores import JobKindScore, load_first_scores
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind
from rehearsal.units import Ratio

_NUM_QUANTILES = 50  # runs per reconstructed table
_NORMAL_QUANTILES = [
    NormalDist().inv_cdf((k + 0.5) / _NUM_QUANTILES) for k in range(_NUM_QUANTILES)
]
_MIN_SCATTER: Ratio = 0.08  # the median within the bundled transformer tables
_MAX_SCATTER: Ratio = 0.2
"""Where biases are large, the median hardly depends on the scatter and so cannot determine it. With
this limit, the reconstruction gives about the coverage that was measured."""
_MIN_TABLES = 8  # with fewer, a kind of job borrows from the others
_SCATTER_STEP: Ratio = 0.01
_KINDS_WITHOUT_TABLES = frozenset(
    {"unmeasured-device", "measured-device", "other-hardware", "assumed"}
)
"""Kinds of whole-step predictions that no first score resembles. They take those of all kinds."""
_MIN_LAUNCH_BOUND_HIGH: Ratio = 0.9
"""Chosen after later scores, and so a fit. The first scores of launch-bound jobs end at +50 %, but
14 of 31 such runs in seven tables were slower than that, and none was faster than the interval."""


def _time_ratios(bias: float, scatter: Ratio) -> list[Ratio]:
    """Return predicted / measured time of a table's runs, with a mean of 1 + `bias`."""
    return [(1 + bias) * exp(scatter * z - scatter**2 / 2) for z in _NORMAL_QUANTILES]


def _median_error(biases: Sequence[float], scatter: Ratio) -> Ratio:
    return median(fmean(abs(ratio - 1) for ratio in _time_ratios(bias, scatter)) for bias in biases)


def reconstruct_errors(kind: JobKindScore) -> ErrorsBySource:
    """Return measured / predicted - 1 of the runs of each table, except on slow PCIe hosts."""
    scatter = _MIN_SCATTER
    while _median_error(kind.biases, scatter + _SCATTER_STEP) <= kind.median_error:
        scatter += _SCATTER_STEP
    scatter = min(scatter, _MAX_SCATTER)
    return {
        f"{kind.title} {index}": [1 / ratio - 1 for ratio in _time_ratios(bias, scatter)]
        for index, bias in enumerate(kind.biases)
        if bias not in kind.slow_pcie_biases
    }


def first_score_bounds(kind: IntervalKind) -> tuple[float, float]:
    """Return the interval that holds 90 % of the first-score errors of a kind of prediction.

    It is (0, 0) for kinds that the first scores say nothing about, such as single collectives.
    """
    scores = load_first_scores()
    job_kind = next((other for other in scores if kind in other.regimes), None)
    if job_kind is None and kind not in _KINDS_WITHOUT_TABLES:
        return 0.0, 0.0
    pool = {
        table: errors for other in scores for table, errors in reconstruct_errors(other).items()
    }
    errors = reconstruct_errors(job_kind) if job_kind else pool
    low, high = shortest_interval(errors, pool, _MIN_TABLES, COVERAGE_LEVEL)
    if kind == "launch-bound":
        high = max(high, _MIN_LAUNCH_BOUND_HIGH)
    return low, high
