"""The result of a search: the best layouts, as objects, text, CSV and JSON."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.limits import describe_run_totals
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.search.conclusion import summarize_findings
from rehearsal.simulator.analyses.search.layout_columns import (
    build_json_rows,
    list_row_columns,
)
from rehearsal.simulator.analyses.search.mixed_report import build_fastest_type_json
from rehearsal.simulator.analyses.search.obstacle_report import describe_remedy
from rehearsal.simulator.analyses.search.parallel_layout import (
    LAYOUT_KEYS,
    get_resolved_point_plan,
)
from rehearsal.simulator.analyses.search.report import (
    build_bare_search_report,
    build_search_report,
    list_search_effects,
)
from rehearsal.simulator.analyses.search.restriction_report import (
    build_restriction_json,
    build_restriction_row,
)
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.model_setup.kernel_packages import list_kernel_packages
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import without_library
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.resolve import automatic_values
from rehearsal.simulator.prediction.sweeping.point_ranges import complete_ranges
from rehearsal.simulator.prediction.training_run.run_cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.training_run.run_range import estimate_run_range
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Search(SearchData, Publishable):
    """Result of `search`: the best parallel layouts, ranked, and what was pruned.

    Fields:
        request: the arguments of the search.
        ranked: layouts that fit and are not close to OOM, the best first.
        own: the user's original layout; also in `ranked` if it qualifies.
        num_priced: the number of layouts that were predicted.
        left_out: the number of pruned layouts, by reason.
        risky: layouts that beat the best ranked one, but are close to OOM.
        is_interrupted: whether the user interrupted the search.
        is_complete: whether the search ran to its end.
        closest: if layouts fit but all exceed the limits, the one that comes closest.
        restrictions: what was left out, as `kept` keys, a `library` or an MoE `dispatcher`. If
            lifting one gains over 10 %, it has the `better` layout and its `gain`. A full search
            may gain more. It also has the `kernels` that save memory, if they gain as much.
        shows_energy: whether the report has the energy of each run.
        obstacles: if nothing fits, the `obstacle` with each of its remedies.
        fastest: the fastest layout on each node count: within the limits, if there is one.
        curves: with several node counts, what the plot and the `thresholds` rest on.
        fastest_type: on several GPU types, the fastest `device`, its `num_gpus`, the best `point`
            on these alone, and the `overrides` that give it.
    """

    _question: Question | None = None

    @property
    def best(self) -> Plan | None:
        """The plan with the best layout; None if no layout qualifies."""
        if not self.ranked:
            return None
        best_plan = self.ranked[0].plan
        assert best_plan is not None
        if self.ranked[0] is self.own:
            # A copy would drop what was chosen for the user's plan, such as the micro-batch size.
            best_plan = best_plan.replace(automatic_values(get_resolved_point_plan(self.ranked[0])))
        if self.ranked[0].status == "cannot_launch":  # it won under `any_library`
            best_plan = without_library(best_plan)
        if best_plan.cluster.nodes == self.request.plan.cluster.nodes:
            return best_plan.replace({"expect": None})
        # The title may name the old GPU count; `expect` is about the old layout.
        return best_plan.replace({"expect": None, "title": None, "description": None})

    @property
    def cost(self) -> RunCost | None:
        """Time, cost and energy of training with the best plan; None without a `[run]` section."""
        plan = self.ranked[0].plan if self.ranked else None
        if plan is None or not plan.has_run_budget:
            return None
        metrics = self.ranked[0].measures
        assert metrics
        resolved = get_resolved_point_plan(self.ranked[0])
        return estimate_run_cost(resolved, metrics.step_time_s, metrics.breakdown.compute_s)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per layout in `points`, in SI base units."""
        complete_ranges(self.points)
        columns = list_row_columns(self, self.points)
        return [
            build_row(columns, point) | build_restriction_row(() if index else self.restrictions)
            for index, point in enumerate(self.points)
        ]

    @property
    def answer(self) -> str:
        """The conclusion of the report, and what could change it."""
        return summarize_findings(self.findings)

    @property
    def relaxations(self) -> tuple[str, ...]:
        """If nothing fits, the changes to the request with which something does."""
        return tuple(describe_remedy(each) for each in self.obstacles if each.point)

    @property
    def nearest(self) -> str:
        """The totals of the `closest` layout; empty if there is none."""
        return describe_run_totals(self.closest, self.request.limits) if self.closest else ""

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, each with its effect on one row; predicted when read."""
        return [effect.assumption for effect in list_search_effects(self)]

    def text(self, *, energy: bool = False, explain: bool = False) -> str:
        """Return the report that `simulate search` prints, at most 100 columns wide.

        With `[run]`, `energy` adds that column to the table. `explain` adds all settings, the
        layouts near OOM and all findings.
        """
        return build_search_report(self, has_energy=energy, explain=explain).text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        # The rows include their ranges, which are otherwise predicted only on demand.
        complete_ranges([*self.points, *self.risky])
        request = self.request
        findings = self.findings
        cost_entry = {}
        if (cost := self.cost) and (metrics := self.ranked[0].measures):
            run_range = estimate_run_range(
                metrics.whole_uncertainty, cost.time_s, cost.money, cost.reservation_s
            )
            cost_entry["cost"] = cost.to_json() | run_range._asdict()
        packages = list_kernel_packages(request.plan, request.resolved.built_model)
        alone = self.fastest_type
        mixed_entry = {"fastest_type": build_fastest_type_json(alone)} if alone else {}
        return {
            "schema_version": SCHEMA_VERSION,
            "title": plan_name(request.plan),
            "objective": request.objective,
            "nodes": list(request.nodes),
            "kept": sorted([*map(LAYOUT_KEYS.__getitem__, request.pinned), *request.kept_savers]),
            "margin": request.margin,
            "within": dict(request.limits),
            "library": request.library,
            "required_packages": [package.name for package in packages],
            "budget_s": request.budget,
            "is_complete": self.is_complete and not self.is_interrupted,
            "is_interrupted": self.is_interrupted,
            "plans": build_json_rows(self, self.points),
            "options": list(self.options),
            "risky": build_json_rows(self, self.risky),
            "num_priced": self.num_priced,
            "left_out": [
                {"reason": reason, "count": count} for reason, count in self.left_out.items()
            ],
            "restrictions": [build_restriction_json(item, self) for item in self.restrictions],
            "relaxations": list(self.relaxations),
            "reason": self.obstacle.reason if self.obstacle else None,
            **cost_entry,
            **mixed_entry,
            "answer": summarize_findings(findings),
            "findings": findings.to_json(),
            "thresholds": [threshold.to_json() for threshold in self.thresholds],
            "assumptions": [*map(asdict, self.assumptions)],
        }

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        return {plan_name(self.request.plan): self.request.plan}

    @override
    def _draw(self) -> Figure:
        from rehearsal.simulator.analyses.search.search_plot import draw_search  # noqa: PLC0415 - matplotlib is heavy

        return draw_search(self)

    @override
    def __repr__(self) -> str:
        return f"<Search: {plan_name(self.request.plan)}, {len(self.ranked)} plans>"

    @override
    def _build_report(self) -> Answer:
        return build_search_report(self)

    @override
    def _build_bare_report(self) -> Answer:
        return build_bare_search_report(self)
