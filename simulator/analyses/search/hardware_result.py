"""The result of a search over hardware: each configuration's best layout, and the winner."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from operator import le
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.difference_error import difference_error, is_within_error
from rehearsal.simulator.analyses.run_table import get_run
from rehearsal.simulator.analyses.search.hardware_report import (
    cluster_sort_key,
    format_hardware_conclusion,
    format_hardware_html,
    format_hardware_search,
)
from rehearsal.simulator.analyses.search.search_result import (
    Search,
    build_layout_row,
    get_shown_layout,
)
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True)
class HardwareResult:
    """The layout search result for one hardware configuration.

    Fields:
        settings: The swept values, by dotted plan key.
        search: None if `settings` make the plan invalid; `error` says why.
        point: The best layout or, if all exceed the limits, the closest. None if none fits.
        excluded: Why `point` cannot win, such as `over days` or `no price`. Empty if it can.
    """

    settings: Mapping[str, Any]
    search: Search | None
    error: str = ""
    point: SweepPoint | None = None
    excluded: str = ""

    @property
    def best(self) -> PointMetrics | None:
        """The prediction for the best layout; None if none qualifies."""
        return self.point.measures if self.point and not self.excluded else None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class HardwareSearch(Tabular):
    """Result of `search` with `over`: the best layout on each hardware configuration.

    Fields:
        results: one for each configuration, in the requested order.
        limits: maximum `days` [s], `money` [$] or `energy` [J] of the training run.
    """

    results: tuple[HardwareResult, ...]
    limits: Mapping[str, float]

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the search."""
        return any(result.search and result.search.is_interrupted for result in self.results)

    @property
    def is_complete(self) -> bool:
        """Whether the layout search of every hardware configuration ran to completion."""
        return all(result.search.is_complete for result in self.results if result.search)

    @property
    def ranked(self) -> tuple[HardwareResult, ...]:
        """The configurations within the limits, the best first."""
        return tuple(
            sorted((result for result in self.results if result.best), key=cluster_sort_key)
        )

    @property
    def equal(self) -> tuple[HardwareResult, ...]:
        """The other ranked configurations that the model cannot tell from the best."""
        ranked = self.ranked
        return tuple(result for result in ranked[1:] if _are_equal(ranked[0], result))

    @property
    def front(self) -> tuple[HardwareResult, ...]:
        """The configurations that are Pareto-optimal in duration and cost, shortest first."""
        totals = [
            ((run.duration_s or 0.0, run.cost_usd), result)
            for result in self.results
            if result.point and (run := get_run(result.point)) and run.cost_usd is not None
        ]
        return tuple(
            result
            for own, result in sorted(totals, key=lambda pair: pair[0])
            if not any(other != own and all(map(le, other, own)) for other, _ in totals)
        )

    @property
    def best_settings(self) -> Mapping[str, Any]:
        """The swept values of the best configuration; empty if none qualifies."""
        return next((result.settings for result in self.ranked), {})

    @property
    def best(self) -> Plan | None:
        """The best plan overall, without its title; None if none qualifies."""
        for result in self.ranked:
            if result.search and (best_plan := result.search.best):
                return best_plan.replace({"title": None, "description": None})
        return None

    @property
    def answer(self) -> str:
        """The winner, its equals and what was left out, in words."""
        return "\n".join(format_hardware_conclusion(self))

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per configuration with a layout that fits, in SI base units."""
        return [
            {**result.settings, **build_layout_row(result.search, point), **verdicts}
            for result, verdicts in zip(self.results, self._build_verdicts(), strict=True)
            if result.search and (point := get_shown_layout(result.search))
        ]

    def text(self, *, energy: bool = False) -> str:
        """Return the report of `simulate search` with `--over`; `energy` adds that column."""
        return format_hardware_search(self, energy=energy)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "is_complete": self.is_complete,
            "machines": [
                {
                    "set": dict(result.settings),
                    "search": result.search and result.search.to_json(),
                    "reason": result.error,
                }
                for result in self.results
            ],
            "rows": self.rows,
            "answer": self.answer,
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot cost against duration with the Pareto front, and save it to `path` if given.

        Without `[run]` or any price, the plot shows each configuration's step time.

        Raises:
            UnknownFormat: the suffix of `path` is not a supported format.
        """
        from rehearsal.simulator.analyses.search.hardware_plot import draw_hardware_search  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        return render_figure(lambda: draw_hardware_search(self), path)

    def _build_verdicts(self) -> list[dict[str, Any]]:
        """Return the columns that compare each configuration with the others."""
        best_ids, equal_ids, front_ids = (
            {*map(id, group)} for group in (self.ranked[:1], self.equal, self.front)
        )
        return [
            {
                "is_best": id(result) in best_ids,
                "is_equal_to_best": id(result) in equal_ids,
                "is_on_front": id(result) in front_ids,
                "excluded": result.excluded,
                "standard_error_s": result.point
                and result.point.measures
                and result.point.measures.standard_error_s,
            }
            for result in self.results
        ]

    @override
    def __repr__(self) -> str:
        return f"<HardwareSearch: {len(self.results)} clusters>"

    def _repr_html_(self) -> str:
        return format_hardware_html(self)


def _are_equal(best: HardwareResult, other: HardwareResult) -> bool:
    assert best.search and best.point and other.point  # noqa: PT018 - narrows types
    is_exact = best.search.request.objective == "devices"
    error = 0.0 if is_exact else difference_error(best.point, other.point)
    return is_within_error(cluster_sort_key(best)[0], cluster_sort_key(other)[0], error)
