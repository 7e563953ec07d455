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
from rehearsal.simulator.analyses.search.layout_evaluation import objective_sort_key
from rehearsal.simulator.analyses.search.layout_search import search, to_search_input
from rehearsal.simulator.analyses.search.parallel_layout import LAYOUT_KEYS
from rehearsal.simulator.analyses.search.report import (
    REPORT_WIDTH,
    format_layout_cells,
    format_layout_table,
)
from rehearsal.simulator.analyses.search.search_input import SearchInput
from rehearsal.simulator.analyses.search.search_result import Search
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.table_formatting import format_html_table, format_rate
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
    """The layout search result for one hardware configuration.

    Fields:
        settings: The swept values, by dotted plan key.
        search: None if `settings` make the plan invalid; `error` says why.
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
        return any(
            hardware_result.search and hardware_result.search.is_interrupted
            for hardware_result in self.results
        )

    @property
    def is_complete(self) -> bool:
        """Whether the layout search of every hardware configuration ran to completion."""
        return all(
            hardware_result.search.is_complete
            for hardware_result in self.results
            if hardware_result.search
        )

    @property
    def best_settings(self) -> Mapping[str, Any]:
        """The swept values of the best configuration; empty if no layout fits."""
        return next((hardware_result.settings for hardware_result in self._ranked()), {})

    @property
    def best(self) -> Plan | None:
        """The best plan overall, without its title; None if none fits."""
        for hardware_result in self._ranked():
            if hardware_result.search and (best_plan := hardware_result.search.best):
                return best_plan.replace({"title": None, "description": None})
        return None

    @property
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per hardware configuration: its swept values and its best layout."""
        return [
            {**hardware_result.settings, **hardware_result.search.rows[0]}
            for hardware_result in self.results
            if hardware_result.search and hardware_result.best
        ]

    def text(self) -> str:
        """Return a table of each hardware configuration's best layout, and which one wins."""
        lines = format_layout_table(self._table_rows())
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
                    "set": dict(hardware_result.settings),
                    "search": hardware_result.search and hardware_result.search.to_json(),
                    "reason": hardware_result.error,
                }
                for hardware_result in self.results
            ],
        }

    def _ranked(self) -> list[HardwareResult]:
        return sorted(
            (hardware_result for hardware_result in self.results if hardware_result.best),
            key=_objective_sort_key,
        )

    def _table_rows(self) -> list[dict[str, str]]:
        short_key_names = short_names(tuple(self.results[0].settings))
        return [
            {short_key_names[key]: str(value) for key, value in hardware_result.settings.items()}
            | {
                name: cell
                for name, cell in format_layout_cells(hardware_result.search.ranked[0]).items()
                if name not in short_key_names.values()
            }
            | {"samples/s": format_rate(hardware_result.best.samples_per_s)}
            for hardware_result in self._ranked()
            if hardware_result.search and hardware_result.best
        ]

    def _conclusion_lines(self) -> list[str]:
        ranked = self._ranked()
        lines = [
            f"{format_settings(hardware_result.settings)}:"
            f" {hardware_result.error or 'no layout fits'}"
            for hardware_result in self.results
            if not hardware_result.best
        ]
        if len(ranked) > 1 and ranked[0].search:
            advantage = _objective_sort_key(ranked[1])[0] / _objective_sort_key(ranked[0])[0] - 1
            best_label, runner_up_label = (
                format_settings(hardware_result.settings) for hardware_result in ranked[:2]
            )
            verdict = _VERDICTS[ranked[0].search.request.objective].format(advantage)
            if advantage < _TIE_TOLERANCE:
                verdict = "is as good as"
            lines.insert(0, f"{best_label} {verdict} {runner_up_label}, each with its best layout.")
        return lines

    @override
    def __repr__(self) -> str:
        return f"<Machines: {len(self.results)}>"

    def _repr_html_(self) -> str:
        layout_rows = self._table_rows()
        cell_grid = [
            list(row) for row in (*layout_rows[:1], *(row.values() for row in layout_rows))
        ]
        return format_html_table(
            "The best layout on each machine", cell_grid, self._conclusion_lines()
        )


def _objective_sort_key(hardware_result: HardwareResult) -> tuple[float, float]:
    assert hardware_result.search
    return objective_sort_key(hardware_result.search.ranked[0], hardware_result.search.request)


def search_hardware(
    plan: Plan | SearchInput | str | os.PathLike[str],
    over: SweepValues,
    *args: Any,
    budget: Seconds | None = None,
    **kwargs: Any,
) -> HardwareSearch:
    """Run the layout `search` on `plan` for every combination of the values in `over`.

    Args:
        over: Values by dotted plan key, such as `{"cluster.device": [...]}`.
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
