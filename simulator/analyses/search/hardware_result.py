"""The result of a search over hardware: each configuration's best layout, and the winner."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.search.conclusion import summarize_findings
from rehearsal.simulator.analyses.search.hardware_data import HardwareSearchData
from rehearsal.simulator.analyses.search.hardware_report import (
    build_bare_hardware_report,
    build_hardware_report,
    build_hardware_rows,
    list_hardware_effects,
)
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class HardwareSearch(HardwareSearchData, Publishable):
    """Result of `search` with several plans or `over`: the best layout on each cluster.

    Fields:
        results: one for each configuration, in the requested order.
        limits: those of `within`, in SI base units and dollars; `money` for the cost.
        shows_energy: whether the report has the energy of each run.
        unset_keys: the plan's keys that some swept values unset, such as the price of another GPU.
        refined: the node counts between the swept ones that just meet the limits. They can win,
            but are not in `rows`.
        curves: with a numeric key, what the plot and the `thresholds` rest on.
        offers: with several plans, the input of each search by its name.
    """

    _question: Question | None = None

    @property
    def best_settings(self) -> Mapping[str, Any]:
        """The swept values of the best configuration; empty if none qualifies."""
        return next((result.settings for result in self.ranked), {})

    @property
    def best(self) -> Plan | None:
        """The best plan overall, or None. It loses its title if swept values have changed it."""
        for result in self.ranked:
            if result.search and (best_plan := result.search.best):
                if result.settings.keys() == {PLAN_KEY}:
                    return best_plan
                return best_plan.replace({"title": None, "description": None})
        return None

    @property
    def answer(self) -> str:
        """The conclusion of the report, and what could change it."""
        return summarize_findings(self.findings)

    @property
    def notes(self) -> tuple[str, ...]:
        """The `unset_keys` in words."""
        return tuple(map(describe_finding, self.unset_keys))

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per configuration with a layout that fits, in SI base units."""
        return build_hardware_rows(self)

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, each with its effect on one row; predicted when read."""
        return [effect.assumption for effect in list_hardware_effects(self)]

    def text(self, *, energy: bool = False, explain: bool = False) -> str:
        """Return the report of `simulate search`; see `Search.text`."""
        return build_hardware_report(self, has_energy=energy, explain=explain).text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        findings = self.findings
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "is_complete": self.is_complete,
            "machines": [
                {
                    "set": dict(result.settings),
                    "search": result.search and result.search.to_json(),
                    "reason": result.obstacle.reason if result.obstacle else result.error,
                }
                for result in self.results
            ],
            "rows": self.rows,
            "answer": summarize_findings(findings),
            "findings": findings.to_json(),
            "thresholds": [threshold.to_json() for threshold in self.thresholds],
            "assumptions": [*map(asdict, self.assumptions)],
        }

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        """Return the offers; for a single plan, its first valid variant stands in."""
        variants = [result.search.request.plan for result in self.results if result.search]
        return self.plans or {plan.title: plan for plan in variants[:1]}

    @override
    def _draw(self) -> Figure:
        from rehearsal.simulator.analyses.search.hardware_plot import draw_hardware_search  # noqa: PLC0415 - matplotlib is heavy

        return draw_hardware_search(self)

    @override
    def __repr__(self) -> str:
        return f"<HardwareSearch: {len(self.results)} clusters>"

    @override
    def _build_report(self) -> Answer:
        return build_hardware_report(self)

    @override
    def _build_bare_report(self) -> Answer:
        return build_bare_hardware_report(self)
