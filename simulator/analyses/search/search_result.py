"""The result of a search: the best layouts, as objects, text, CSV and JSON."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import le
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.run_table import build_verdict_columns
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.search.layout_evaluation import is_estimate
from rehearsal.simulator.analyses.search.layout_formatting import get_layers_per_stage
from rehearsal.simulator.analyses.search.layout_optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.parallel_layout import (
    GENERATOR_KEYS,
    LAYOUT_KEYS,
    Layout,
    get_resolved_point_plan,
    list_layout_keys,
)
from rehearsal.simulator.analyses.search.report import format_search, format_search_html
from rehearsal.simulator.analyses.search.request import SearchRequest
from rehearsal.simulator.analyses.search.search_summary import (
    format_advice,
    format_incomplete_warning,
)
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.run_cost import RunCost, estimate_run_cost
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_APPENDED_KEYS = tuple(LAYOUT_KEYS[name] for name in ("expert_tensor", "shard", "stages"))
_FINAL_KEYS = tuple(
    LAYOUT_KEYS[name]
    for name in ("context_method", "overlap_passes", "recompute_modules", "site_axis")
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Search(Tabular):
    """Result of `search`: the best parallel layouts, ranked, and what was pruned.

    Fields:
        request: the arguments of the search.
        ranked: layouts that fit and are not close to OOM, the best first.
        own: the user's original layout; also in `ranked` if it qualifies.
        num_priced: the number of layouts that were predicted.
        left_out: the number of pruned layouts, by reason.
        relaxations: if nothing fits, changes to the request with which something does.
        risky: layouts that beat the best ranked one, but are close to OOM.
        first_change: the given plan with the one setting of the best layout that gains
            most; its `settings` name it. None if no single setting gains.
        is_interrupted: whether the user interrupted the search.
        is_complete: whether the search ran to its end.
        nearest: if layouts fit but all exceed the limits, the totals of the closest.
        closest: that layout.
    """

    request: SearchRequest
    ranked: tuple[SweepPoint, ...]
    own: SweepPoint
    num_priced: int
    left_out: Mapping[str, int]
    relaxations: tuple[str, ...]
    risky: tuple[SweepPoint, ...] = ()
    first_change: SweepPoint | None = None
    is_interrupted: bool = False
    is_complete: bool = True
    nearest: str = ""
    closest: SweepPoint | None = None

    @property
    def to_try(self) -> tuple[SweepPoint, ...]:
        """The best layout and up to two alternatives with other parallel sizes or FSDP use.

        Prediction errors can swap the order, so it pays to time all three.
        """
        best_by_family: dict[tuple[int, ...], SweepPoint] = {}
        for point in self.ranked:
            best_by_family.setdefault(Layout.from_point(point).family, point)
        return tuple(best_by_family.values())[:NUM_ALTERNATIVES]

    @property
    def best(self) -> Plan | None:
        """The plan with the best layout; None if no layout qualifies."""
        if not self.ranked:
            return None
        best_plan = self.ranked[0].plan
        assert best_plan is not None
        if best_plan.cluster.nodes == self.request.plan.cluster.nodes:
            return best_plan.replace({"expect": None})
        # The title may name the old GPU count; `expect` is about the old layout.
        return best_plan.replace({"expect": None, "title": None, "description": None})

    @property
    def cost(self) -> RunCost | None:
        """Time, cost and energy of training with the best plan; None without a `[run]` section."""
        plan = self.ranked[0].plan if self.ranked else None
        if plan is None or plan.run is None:
            return None
        assert self.ranked[0].measures
        return estimate_run_cost(
            get_resolved_point_plan(self.ranked[0]), self.ranked[0].measures.step_time_s
        )

    @property
    def front(self) -> tuple[SweepPoint, ...]:
        """Ranked layouts that are Pareto-optimal in step time, memory and GPUs."""
        metrics = (point.measures for point in self.ranked if point.measures)
        costs = [(row.step_time_s, row.memory_peak_bytes, row.devices) for row in metrics]
        return tuple(
            point
            for point, point_costs in zip(self.ranked, costs, strict=True)
            if not any(other != point_costs and all(map(le, other, point_costs)) for other in costs)
        )

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per layout in `points`, in SI base units."""
        return [build_layout_row(self, point) for point in self.points]

    @property
    def answer(self) -> str:
        """The layouts to try and what was pruned, in words."""
        return "\n".join(filter(None, [*format_incomplete_warning(self), *format_advice(self)]))

    def text(self, *, energy: bool = False) -> str:
        """Return the report that `simulate search` prints, at most 80 columns wide.

        With `[run]`, `energy` adds that column to the table of whole runs.
        """
        return format_search(self, energy=energy)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        change = self.first_change
        request, best_cost = self.request, self.cost
        return {
            "schema_version": SCHEMA_VERSION,
            "title": plan_name(request.plan),
            "objective": request.objective,
            "nodes": list(request.nodes),
            "kept": sorted(LAYOUT_KEYS[name] for name in request.pinned),
            "margin": request.margin,
            "within": dict(request.limits),
            "library": request.library,
            "budget_s": request.budget,
            "is_complete": self.is_complete and not self.is_interrupted,
            "is_interrupted": self.is_interrupted,
            "plans": self._points_to_json(self.points),
            "risky": self._points_to_json(self.risky),
            "num_priced": self.num_priced,
            "left_out": [
                {"reason": reason, "count": count} for reason, count in self.left_out.items()
            ],
            "first_change": change
            and {
                "set": dict(change.settings),
                "step_time_s": change.measures and change.measures.step_time_s,
            },
            "relaxations": list(self.relaxations),
            **({"cost": best_cost.to_json()} if best_cost else {}),
            "answer": self.answer,
        }

    @property
    def points(self) -> tuple[SweepPoint, ...]:
        """The ranked layouts, followed by the user's own layout if it is not among them."""
        is_ranked = any(point is self.own for point in self.ranked)
        return self.ranked if is_ranked else (*self.ranked, self.own)

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot each layout's step time and memory, and save it to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is not a supported format.
        """
        from rehearsal.simulator.analyses.search.search_plot import draw_search  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        return render_figure(lambda: draw_search(self), path)

    def _points_to_json(self, points: tuple[SweepPoint, ...]) -> list[dict[str, Any]]:
        ranks = {id(point): rank for rank, point in enumerate(self.ranked, 1)}
        pareto_ids, to_try_ids = ({*map(id, group)} for group in (self.front, self.to_try))
        point_dicts = _as_scaling(self, points).to_json()["points"] if points else []
        return [
            {
                "rank": ranks.get(id(point)),
                "is_own": point is self.own,
                "is_on_front": id(point) in pareto_ids,
                "is_measured": not is_unvalidated(point),
                "is_to_try": id(point) in to_try_ids,
                "is_estimate": is_estimate(point),
                **point_dict,
                "set": {k: v for k, v in point_dict["set"].items() if v is not None},
                "layers_per_stage": get_layers_per_stage(point),
            }
            for point, point_dict in zip(points, point_dicts, strict=True)
        ]

    @override
    def __repr__(self) -> str:
        return f"<Search: {plan_name(self.request.plan)}, {len(self.ranked)} plans>"

    def _repr_html_(self) -> str:
        return format_search_html(self)


def get_shown_layout(search: Search) -> SweepPoint | None:
    """Return the best layout or, if all exceed the limits, the closest; None if none fits."""
    return search.ranked[0] if search.ranked else search.closest


def build_layout_row(search: Search, point: SweepPoint) -> dict[str, Any]:
    """Return the table row of one layout of a search, in SI base units."""
    # The search's other layouts are the baselines of the speedup.
    row = _as_scaling(search, (*search.points, point)).rows[-1]
    # New columns go last, for programs that read the CSV by position.
    trailing_columns = {key: row.pop(key) for key in _APPENDED_KEYS}
    trailing_columns["layers_per_stage"] = get_layers_per_stage(point)
    trailing_columns |= {key: row.pop(key) for key in _FINAL_KEYS}
    for key in (LAYOUT_KEYS["stages"], "layers_per_stage", LAYOUT_KEYS["recompute_modules"]):
        trailing_columns[key] = _join_with_spaces(trailing_columns[key])
    trailing_columns["is_estimate"] = is_estimate(point)
    verdicts = build_verdict_columns(point.measures, has_run=search.request.plan.run is not None)
    trailing_columns |= {name: row.pop(name) for name in verdicts}
    trailing_columns |= {key: row.pop(key) for key in GENERATOR_KEYS if key in row}
    ranks = {id(other): rank for rank, other in enumerate(search.ranked, 1)}
    return {"rank": ranks.get(id(point)), "is_own": point is search.own} | row | trailing_columns


def _as_scaling(search: Search, points: tuple[SweepPoint, ...]) -> Scaling:
    """Wrap points in a `Scaling`, to reuse its rows and JSON format."""
    return Scaling(
        plan=search.request.plan,
        keys=list_layout_keys(search.request.plan),
        engine="event",
        is_weak=False,
        notes=(),
        points=points,
    )


def _join_with_spaces(values: Sequence[object] | None) -> str | None:
    return " ".join(map(str, values)) if values else None
