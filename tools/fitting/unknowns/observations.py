"""Published times and ratios as arrays, and the formula of `intervals/formula.py` on them.

An observation is the log of measured ÷ predicted time of a run, less that of a baseline if it is a
ratio. The fit tries thousands of tables, for which the formula itself would be too slow;
`tests/tools/fitting/test_unknowns_fit.py` holds the two to each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import groupby
from math import inf
from operator import attrgetter

import numpy as np

from rehearsal.simulator.prediction.intervals.formula import Range, clip
from rehearsal.simulator.prediction.intervals.ratio_bounds import bound_error
from rehearsal.simulator.prediction.intervals.table import Unknown, load_table
from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray
from tools.fitting.unknowns.pairs import Pair, find_pairs
from tools.fitting.unknowns.runs import Run, list_values

TIMES = "times"

Ends = Mapping[str, Mapping[str, float]]
"""The `fast` and the `slow` end of each unknown, by its name."""


def get_table_ends() -> Ends:
    """Return the ends that the table has."""
    return {
        name: {"fast": row.fast, "slow": row.slow} for name, row in load_table().unknowns.items()
    }


class Observations:
    """The times of some runs, followed by the ratios of their pairs.

    Fields:
        runs: The run of each observation, which is the second of a pair.
        groups: `TIMES`, or the kind of a pair.
        errors: The log of measured ÷ predicted time or ratio of times.
        speedups: The predicted speedup of a pair; 1 for a time.
        size_ratios: The GPUs of a pair's second run ÷ those of its first; 1 for a time.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        unknowns = load_table().unknowns
        tables = groupby(runs, key=attrgetter("table"))
        pairs = [pair for _, table in tables for pair in find_pairs([*table])]
        self.unknowns = unknowns
        self.runs = [*runs, *(pair.second for pair in pairs)]
        self.groups = np.array([TIMES] * len(runs) + [pair.kind for pair in pairs])
        self.sources = np.array([run.source for run in self.runs])
        self.tables = np.array([run.table for run in self.runs])
        baselines = [*[None] * len(runs), *(pair.first for pair in pairs)]
        self.errors = np.array([run.error for run in self.runs])
        self.errors -= [run.error if run else 0.0 for run in baselines]
        self.speedups = np.array([1.0] * len(runs) + [pair.speedup for pair in pairs])
        self.size_ratios = np.array([1.0] * len(runs) + [pair.size_ratio for pair in pairs])
        limits = [clip(Range(0.0, inf), lowest=run.lowest) for run in runs]
        limits += map(_limit_pair, pairs)
        with np.errstate(divide="ignore"):
            self._lowest, self._highest = np.log(limits).T
        self._own = {name: _stack_curves(self.runs, row) for name, row in unknowns.items()}
        self._other = {name: _stack_curves(baselines, row) for name, row in unknowns.items()}
        self._is_shared = {
            name: np.array([*map(partial(_shares, name), self.runs, baselines)])
            for name in unknowns
        }

    def square_shifts(self, name: str, fast: float, slow: float) -> FloatArray:
        """Return the squares of an unknown's largest move down and up, for each observation."""
        weights = _interpolate(self.unknowns[name], (fast, slow))
        own = weights @ self._own[name]
        other = weights @ self._other[name]
        shared = _square_ends(own - other)
        independent = _square_ends(own) + _square_ends(-other)
        return np.where(self._is_shared[name], shared, independent)

    def combine(self, squares: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return the logs of the low and the high ends, given the sums of `square_shifts`."""
        down, up = np.sqrt(squares)
        return np.maximum(-down, self._lowest), np.minimum(up, self._highest)

    def find_ranges(self, ends: Ends) -> tuple[FloatArray, FloatArray]:
        """Return the logs of the low and the high ends under a table."""
        squares = [self.square_shifts(name, **ends[name]) for name in ends]
        return self.combine(np.sum(squares, axis=0))

    def weigh_tables(self, is_member: BoolArray | None = None) -> FloatArray:
        """Return weights that sum to 1 over a table's times, and over its pairs of each kind.

        Args:
            is_member: Which observations count. Default: all.
        """
        counted = np.ones(len(self.runs), dtype=bool) if is_member is None else is_member
        keys = [*zip(self.tables, self.groups, counted, strict=True)]
        counts = Counter(keys)
        return np.where(counted, [1 / counts[key] for key in keys], 0.0)


def _limit_pair(pair: Pair) -> Range:
    """Return the widest range that the physical clip allows a ratio of times."""
    low, high = clip(Range(0.0, inf), *bound_error(pair.first.plan, pair.second.plan, pair.speedup))
    return Range(1 / high, 1 / low if low else inf)


def _stack_curves(runs: Sequence[Run | None], unknown: Unknown) -> FloatArray:
    """Return the shifts of an unknown, with a row for each value and a column for each run."""
    shifts = np.zeros((len(list_values(unknown)), len(runs)))
    for index, run in enumerate(runs):
        if run and unknown.name in run.curves:
            shifts[:, index] = run.curves[unknown.name].shifts
    return shifts


def _shares(name: str, run: Run, baseline: Run | None) -> bool:
    if baseline is None or name not in run.curves or name not in baseline.curves:
        return False
    return run.curves[name].instance == baseline.curves[name].instance


def _interpolate(unknown: Unknown, ends: Sequence[float]) -> FloatArray:
    """Return the weight of each tabulated value in each end."""
    if not unknown.prior:  # its two ends are all that is tabulated
        return np.eye(2)
    grid = np.log(list_values(unknown))
    return np.array([np.interp(np.log(ends), grid, unit) for unit in np.eye(len(grid))]).T


def _square_ends(shifts: FloatArray) -> FloatArray:
    down = np.minimum(shifts.min(axis=0), 0.0)
    up = np.maximum(shifts.max(axis=0), 0.0)
    return np.asarray(np.square([down, up]))
