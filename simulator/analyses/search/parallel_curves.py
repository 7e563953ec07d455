"""Search the independent curves of a question side by side, on the executor of sweeps.

Without limits, each row is independent. With limits, a curve is the rows along the numeric key and
the search for their threshold, which builds on them.

A worker returns what it has cached. The main process then goes through the question in its usual
order and finds each search done, so the result does not depend on the number of cores.

Limits: searches with a time budget, or with a function for a scheme or a graph, run in turn.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.scaling.sweep_axes import build_grid
from rehearsal.simulator.analyses.search.hardware_search import search_hardware
from rehearsal.simulator.analyses.search.layout_search import Prober
from rehearsal.simulator.analyses.search.model_sizes import sweeps_model_size
from rehearsal.simulator.analyses.search.search_series import SearchSeries
from rehearsal.simulator.analyses.search.search_thresholds import add_thresholds
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.sweeping.cache import SharedResults
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor, needs_workers
from rehearsal.simulator.process.progress import Progress

_SEARCHES_PER_THRESHOLD = 4  # in the time of full searches

_Rows = Sequence[Mapping[str, Any]]


class _Curve(NamedTuple):
    """The task of a worker."""

    prober: Prober
    rows: _Rows
    key_groups: Sequence[tuple[str, ...]]


class CurveScheduler:
    """Moves the rest of a question to workers, once its first rows show that this pays off."""

    def __init__(self, prober: Prober, rows: _Rows, key_groups: Sequence[tuple[str, ...]]) -> None:
        self._prober = prober
        self._rows = rows
        self._key_groups = key_groups
        self._start_time = time.process_time()
        self._may_move = not prober.options.budget

    def search_ahead(self, num_done: int) -> None:
        """Let workers search the remaining curves, if the time of `num_done` rows calls for it."""
        options = self._prober.options
        if not self._may_move or not (num_done or options.on):
            return
        curves = self._list_curves(num_done)
        num_left = len(self._rows) - num_done
        has_thresholds = len(curves) < len(self._rows) or len(options.nodes or ()) > 1
        if options.within and has_thresholds:
            num_left += _SEARCHES_PER_THRESHOLD * len(curves)
        cpu_time = time.process_time() - self._start_time
        if len(curves) < 2 or not (options.on or needs_workers(cpu_time, num_done, num_left)):
            return
        self._may_move = False
        with SweepExecutor(options.on, start_parallel=True) as executor:
            if executor.has_workers():
                self._run(curves, executor)

    def _run(self, curves: Sequence[_Rows], executor: SweepExecutor) -> None:
        results = self._prober.options.results
        # The tasks are pickled while results arrive, so they get a copy.
        options = replace(self._prober.options, results=dict(results), on=None)
        series = self._prober.series and SearchSeries()
        prober = self._prober._replace(options=options, series=series)
        tasks = [_Curve(prober, rows, self._key_groups) for rows in curves]
        with Progress("side by side", len(tasks)) as progress:
            for num_done, (_, found) in enumerate(executor.map_unordered(_search_curve, tasks), 1):
                for plan_key, entries in found.items():
                    results[plan_key] = results.get(plan_key, {}) | entries
                progress.update(num_done)

    def _list_curves(self, num_done: int) -> list[_Rows]:
        """Return the rows of each curve that has work left."""
        options = self._prober.options
        if not options.within:
            return [[row] for row in self._rows[num_done:]]
        plans = self._prober.list_plans(self._rows)
        entries = [(row, None) for row in self._rows]
        axis = build_grid(entries, self._key_groups, CLUSTER_SIZE_KEYS, plans).numeric_axis
        counts_nodes = options.nodes and not sweeps_model_size(self._rows)
        curve_keys = axis.keys if axis and not counts_nodes else ()
        curves: dict[str, list[Mapping[str, Any]]] = {}
        for row in self._rows:
            others = [item for item in row.items() if item[0] not in curve_keys]
            curves.setdefault(repr(others), []).append(row)
        return [*curves.values()]


def _search_curve(curve: _Curve) -> SharedResults:
    prober = curve.prober
    with suppress(RehearsalError):  # the main process meets the same error, and reports it
        clusters = search_hardware(prober, curve.rows)
        add_thresholds(clusters, curve.key_groups, prober)
    return prober.options.results
