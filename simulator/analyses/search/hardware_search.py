"""Search for the best layout on each of several hardware configurations."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from textwrap import wrap
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.sweep import SweepValues, expand_sweep
from rehearsal.simulator.analyses.search.driver import search, to_search_input
from rehearsal.simulator.analyses.search.evaluation import objective_key
from rehearsal.simulator.analyses.search.layout import LAYOUT_KEYS
from rehearsal.simulator.analyses.search.report import REPORT_WIDTH, format_table, layout_cells
from rehearsal.simulator.analyses.search.results import Search
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.columns import format_html_table, format_rate
from rehearsal.simulator.output.reporting.text_encoding import format_csv
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    format_settings,
    short_names,
)
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio, Seconds

_TIE_TOLERANCE: Ratio = 5e-4  # below the precision of the output
_MIN_BUDGET: Seconds = 1e-3  # for a search that starts after the deadline
_VERDICTS = {
    "time": "is {:.1%} faster than",
    "throughput": "has {:.1%} more throughput per GPU than",
    "devices": "needs fewer GPUs than",
    "days": "finishes its run sooner than",
    "money": "costs less than",
    "energy": "uses less energy than",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class HardwareResult:
    """The search result for one combination of the swept values.

    Fields:
        search: None if the values give no valid plan.
        error: Why the plan is invalid.
    """

    settings: Mapping[str, Any]
    search: Search | None
    error: str = ""

    @property
    def best(self) -> PointMetrics | None:
        """The prediction for the best layout; None if none fits."""
        ranked = self.search.ranked if self.search else ()
        return ranked[0].measures if ranked else None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class HardwareSearch:
    """The best layout on each hardware configuration, in the requested order."""

    results: tuple[HardwareResult, ...]

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the search."""
        return any(entry.search and entry.search.is_interrupted for entry in self.results)

    @property
    def is_complete(self) -> bool:
        """Whether every search ran to completion."""
        return all(entry.search.is_complete for entry in self.results if entry.search)

    @property
    def best_settings(self) -> Mapping[str, Any]:
        """The swept values of the best configuration; empty if no layout fits."""
        return next((entry.settings for entry in self._ranked()), {})

    @property
    def best(self) -> Plan | None:
        """The best plan overall, without its title; None if none fits."""
        for entry in self._ranked():
            if entry.search and (best_plan := entry.search.best):
                return best_plan.replace({"title": None, "description": None})
        return None

    @property
    def rows(self) -> list[dict[str, Any]]:
        """The best row of each search, preceded by its swept values."""
        return [
            {**entry.settings, **entry.search.rows[0]}
            for entry in self.results
            if entry.search and entry.best
        ]

    def text(self) -> str:
        """Return one row per configuration, best first, and the conclusion."""
        lines = format_table(self._table_rows())
        if not self.is_complete:
            lines = ["Incomplete search: better layouts may exist.", "", *lines]
        conclusion = [
            line for sentence in self._conclusion_lines() for line in wrap(sentence, REPORT_WIDTH)
        ]
        return "\n".join([*lines, "", *conclusion])

    def to_csv(self) -> str:
        """Return `rows` as CSV with a header line."""
        return format_csv(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "is_complete": self.is_complete,
            "machines": [
                {
                    "set": dict(entry.settings),
                    "search": entry.search and entry.search.to_json(),
                    "reason": entry.error,
                }
                for entry in self.results
            ],
        }

    def _ranked(self) -> list[HardwareResult]:
        return sorted((entry for entry in self.results if entry.best), key=_sort_key)

    def _table_rows(self) -> list[dict[str, str]]:
        names = short_names(tuple(self.results[0].settings))
        return [
            {names[key]: str(value) for key, value in entry.settings.items()}
            | {
                name: cell
                for name, cell in layout_cells(entry.search.ranked[0]).items()
                if name not in names.values()
            }
            | {"samples/s": format_rate(entry.best.samples_per_s)}
            for entry in self._ranked()
            if entry.search and entry.best
        ]

    def _conclusion_lines(self) -> list[str]:
        ranked = self._ranked()
        lines = [
            f"{format_settings(entry.settings)}: {entry.error or 'no layout fits'}"
            for entry in self.results
            if not entry.best
        ]
        if len(ranked) > 1 and ranked[0].search:
            advantage = _sort_key(ranked[1])[0] / _sort_key(ranked[0])[0] - 1
            first, second = (format_settings(entry.settings) for entry in ranked[:2])
            verdict = _VERDICTS[ranked[0].search.request.objective].format(advantage)
            if advantage < _TIE_TOLERANCE:
                verdict = "is as good as"
            lines.insert(0, f"{first} {verdict} {second}, each with its best layout.")
        return lines

    @override
    def __repr__(self) -> str:
        return f"<Machines: {len(self.results)}>"

    def _repr_html_(self) -> str:
        rows = self._table_rows()
        table = [list(row) for row in (*rows[:1], *(row.values() for row in rows))]
        return format_html_table("The best layout on each machine", table, self._conclusion_lines())


def _sort_key(entry: HardwareResult) -> tuple[float, float]:
    assert entry.search
    return objective_key(entry.search.ranked[0], entry.search.request)


def search_hardware(
    plan: Plan | SearchInput | str | os.PathLike[str],
    over: SweepValues,
    *args: Any,
    budget: Seconds | None = None,
    **kwargs: Any,
) -> HardwareSearch:
    """Find the best layout of `plan` for every combination of the values in `over`.

    Args:
        plan: As for `search`.
        over: As for `scale`, such as `{"cluster.device": [...]}`.
        budget: Wall-clock time for all searches together [s].
        args, kwargs: Passed to `search`.

    Raises:
        PlanError: an invalid argument or plan.
    """
    start_time, keep = time.monotonic(), kwargs.get("keep", ())
    search_input, all_settings = to_search_input(plan, keep), expand_sweep(over)
    results: list[HardwareResult] = []
    for num_done, settings in enumerate(all_settings):
        try:
            variant = search_input.replace({LAYOUT_KEYS["data"]: None, **settings}, keep)
        except PlanError as error:
            error_text = "; ".join(f"{issue.key}: {issue.problem}" for issue in error.faults)
            results.append(HardwareResult(settings=settings, search=None, error=error_text))
            continue
        search_budget = budget
        if budget is not None and budget > 0:
            remaining_time = budget - (time.monotonic() - start_time)
            # Time that earlier searches did not use goes to the remaining ones.
            search_budget = max(remaining_time / (len(all_settings) - num_done), _MIN_BUDGET)
        result = search(variant, *args, budget=search_budget, **kwargs)
        results.append(HardwareResult(settings=settings, search=result))
        if result.is_interrupted:
            break
    return HardwareSearch(results=tuple(results))
