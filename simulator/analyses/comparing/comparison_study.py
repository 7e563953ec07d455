"""The result of `compare` for a list of plans: each plan against the first."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.comparing.comparison import Comparison
from rehearsal.simulator.analyses.comparing.study_report import (
    build_study_report,
    build_study_rows,
)
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_report import draw_scalings
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class ComparisonStudy(Publishable):
    """Result of `compare` for a list of plans, of which the first is the baseline.

    Fields:
        plans: the plans by name, in order.
        comparisons: the `Comparison` of the baseline with each other plan, by that plan's name.
    """

    plans: Mapping[str, Plan]
    comparisons: Mapping[str, Comparison]
    _question: Question | None = None

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per plan, in SI base units.

        `speedup` and `efficiency` are relative to the baseline. `largest_effect` has the keys that
        change the cost most, or else the time.
        """
        return build_study_rows(self._scalings, self.comparisons)

    def text(self, *, explain: bool = False) -> str:
        """Return what `simulate compare` prints; `explain` adds all keys' effects and findings."""
        answer = build_study_report(self._scalings, self.comparisons, explain=explain)
        return answer.text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "engine": self._scalings[0].engine,
            "rows": self.rows,
            "comparisons": {name: each.to_json() for name, each in self.comparisons.items()},
            "findings": self.findings.to_json(),
        }

    @cached_property
    def _scalings(self) -> list[ScalingData]:
        """Each plan as a sweep of one point, so that `scale` can judge and draw them."""
        comparisons = [*self.comparisons.values()]
        sides = [(comparisons[0], 0), *((comparison, 1) for comparison in comparisons)]
        return [
            ScalingData(
                plan=plan,
                keys=(),
                engine=comparison.engine,
                is_weak=False,
                points=(comparison._points[side],),  # noqa: SLF001 - hidden from users
                _notes=tuple(list_shared_findings(plan)),
                _origin=comparison._origins[side],  # noqa: SLF001 - hidden from users
                _name=name,
            )
            for (name, plan), (comparison, side) in zip(self.plans.items(), sides, strict=True)
        ]

    def _list_named_plans(self) -> tuple[Mapping[str, Plan], Engine]:
        """Return what `plot_timeline` draws."""
        return self.plans, self._scalings[0].engine

    @override
    def _name_base_plans(self) -> Mapping[str, Plan]:
        return self.plans

    @override
    def _draw(self) -> Figure:
        return draw_scalings(self._scalings)

    @override
    def __repr__(self) -> str:
        return f"<ComparisonStudy: {', '.join(self.plans)}>"

    @override
    def _build_report(self) -> Answer:
        return build_study_report(self._scalings, self.comparisons, is_complete=True)
