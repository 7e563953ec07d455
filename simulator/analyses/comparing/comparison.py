"""The result of `compare`: the contribution of each differing key, as data, text and HTML."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.comparing.comparison_data import ComparisonData
from rehearsal.simulator.analyses.comparing.comparison_report import (
    build_comparison_report,
    build_ratio_row,
    build_run_row,
)
from rehearsal.simulator.analyses.point_columns import (
    CROSS_SITE_BYTES,
    HAS_MEASURED_RATES,
    RUN_COLUMNS,
    STANDARD_ERROR,
    list_fit_columns,
    metric_column,
)
from rehearsal.simulator.analyses.point_unknowns import ALL_UNKNOWNS, UNKNOWN_COLUMNS
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.plan_names import name_plans
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Comparison(ComparisonData, Publishable):
    """Result of `compare`: how each differing key changes step time and memory.

    Fields:
        first, second: the two plans.
        engine: the prediction engine that was used.
        before, after: step time and memory of each plan, with their breakdowns.
        differences: the contribution of each key; they sum to the total change.
        num_orders: number of orders of the changes that contributions are averaged over.
        phases: the time of each phase in both plans; None unless both are RL.
    """

    _points: tuple[SweepPoint, ...] = ()  # the complete predictions of both plans
    _question: Question | None = None

    def text(self, *, explain: bool = False) -> str:
        """Return what `simulate compare` prints; `explain` adds all columns and findings."""
        return build_comparison_report(self, self._points, explain=explain).text(explain=explain)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per differing key, in SI base units.

        `largest_unknown` and `next_step` are those of the second plan.
        """
        unknowns = build_row(UNKNOWN_COLUMNS, self._points[1]) if self._points else {}
        rows = []
        for difference in self.differences:
            row = {"keys": ", ".join(difference.values), **difference.contribution.to_json()}
            row |= build_run_row(self, difference)
            if difference.phases:
                row |= difference.phases._asdict()
            rows.append(row | unknowns)
        return rows

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        """Return one plan if overrides made the second."""
        names = self._names or [plan_name(self.first)]
        return dict(zip(names, (self.first, self.second), strict=False))

    @override
    def _draw(self) -> Figure:
        from rehearsal.simulator.analyses.comparing.comparison_plot import draw_comparison  # noqa: PLC0415 - matplotlib is heavy

        return draw_comparison(self)

    def _list_named_plans(self) -> tuple[dict[str, Plan], Engine]:
        """Return what `plot_timeline` draws."""
        plans = self.first, self.second
        return dict(zip(name_plans(plans), plans, strict=True)), self.engine

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        costs = self.costs
        plans = (self.first, self.second)
        # Phases exist only for RL plans, and run totals and costs only for plans with `[run]`.
        content: dict[str, Any] = {
            "schema_version": SCHEMA_VERSION,
            "engine": self.engine,
            "before": self.before.to_json(),
            "after": self.after.to_json(),
        }
        if self._points:
            content |= build_ratio_row(self._points)
        if self.phases:
            content["phases"] = [phases._asdict() for phases in self.phases]
        content["num_orders"] = self.num_orders
        content["differences"] = []
        for difference in self.differences:
            entry: dict[str, Any] = {
                "keys": {key: list(pair) for key, pair in difference.values.items()},
                "moved": difference.contribution.to_json(),
            }
            if difference.phases:
                entry["phases"] = difference.phases._asdict()
            content["differences"].append(entry | build_run_row(self, difference))
        if costs:
            content["costs"] = [cost.to_json() for cost in costs]
        return content | {
            "learn_command": self.learn_command,
            "notes": [*map(describe_finding, list_shared_findings(*plans))],
            "findings": self.findings.to_json(),
            "totals": [*map(self._build_total_row, self._points)],
        }

    def _build_total_row(self, point: SweepPoint) -> dict[str, Any]:
        columns = [
            STANDARD_ERROR,
            metric_column("interval_s", get=lambda metrics: list(metrics.interval_s)),
            HAS_MEASURED_RATES,
            CROSS_SITE_BYTES,
            *list_fit_columns(self._points),
            *(RUN_COLUMNS if get_run(point) else ()),
            *UNKNOWN_COLUMNS,
            ALL_UNKNOWNS,
        ]
        return build_row(columns, point)

    @override
    def __repr__(self) -> str:
        return f"<Comparison: {len(self.differences)} differences>"

    @override
    def _build_report(self) -> Answer:
        return build_comparison_report(self, self._points)
