"""The result of a search: the best layouts, as objects, text, CSV and JSON."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.curve import Scaling
from rehearsal.simulator.analyses.search.advice import answer
from rehearsal.simulator.analyses.search.evaluation import is_estimate
from rehearsal.simulator.analyses.search.layout import KEYS, Layout
from rehearsal.simulator.analyses.search.measured_kinds import is_unmeasured
from rehearsal.simulator.analyses.search.optimizer import NUM_ALTERNATIVES
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.table import html_report, text_report
from rehearsal.simulator.analyses.search.wording import stage_layers
from rehearsal.simulator.output.reporting.frames import Tabular
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.cost import RunCost, run_cost
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_LATER_KEYS = tuple(KEYS[name] for name in ("expert_tensor", "shard", "stages"))
_LAST_KEYS = tuple(KEYS[name] for name in ("context_method", "overlap_passes", "recompute_modules"))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Search(Tabular):
    """The result of a search.

    Fields:
        request: what was asked for.
        ranked: layouts that fit and are not close to OOM, the best first.
        own: the plan as it was given; also in `ranked` if it qualifies.
        num_priced: layouts that were predicted [1].
        left_out: the number of pruned layouts, by reason.
        relaxations: if nothing fits, changes to the request with which something does.
        risky: layouts that are better than the best, but close to OOM.
        first_change: the given plan with the one setting of the best layout that gains
            most; its `settings` name it. None if no single setting gains.
        is_interrupted: whether the user interrupted the search.
        is_complete: whether the search ran to its end.
        nearest: if layouts fit but all exceed the limits, the totals of the closest.
    """

    request: Request
    ranked: tuple[Point, ...]
    own: Point
    num_priced: int
    left_out: Mapping[str, int]
    relaxations: tuple[str, ...]
    risky: tuple[Point, ...] = ()
    first_change: Point | None = None
    is_interrupted: bool = False
    is_complete: bool = True
    nearest: str = ""

    @property
    def to_try(self) -> tuple[Point, ...]:
        """The best layout and up to two alternatives that communicate differently.

        Prediction errors can swap the order, so it pays to time all three.
        """
        families: dict[tuple[int, ...], Point] = {}
        for point in self.ranked:
            families.setdefault(Layout.of(point).family, point)
        return tuple(families.values())[:NUM_ALTERNATIVES]

    @property
    def best(self) -> Plan | None:
        """The plan with the best layout; None if no layout qualifies."""
        if not self.ranked:
            return None
        found = self.ranked[0].plan
        assert found is not None
        if found.cluster.nodes == self.request.plan.cluster.nodes:
            return found.replace({"expect": None})
        # The title may name the old GPU count; `expect` is about the old layout.
        return found.replace({"expect": None, "title": None, "description": None})

    @property
    def cost(self) -> RunCost | None:
        """Totals of the best plan's whole run; None if the plan has no `[run]`."""
        plan = self.ranked[0].plan if self.ranked else None
        if plan is None or plan.run is None:
            return None
        assert self.ranked[0].measures
        return run_cost(plan, self.ranked[0].measures.step_time_s)

    @property
    def front(self) -> tuple[Point, ...]:
        """Ranked layouts that are Pareto-optimal in step time, memory and GPUs."""
        costs = [_costs(point) for point in self.ranked]
        return tuple(
            point
            for point, own in zip(self.ranked, costs, strict=True)
            if not any(
                other != own and all(a <= b for a, b in zip(other, own, strict=True))
                for other in costs
            )
        )

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One flat row for each of `points`, in SI base units."""
        ranks = {id(point): rank for rank, point in enumerate(self.ranked, 1)}
        rows = []
        for point, row in zip(self.points, self._scaling(self.points).rows, strict=True):
            # New columns go last, for programs that read the CSV by position.
            later = {key: row.pop(key) for key in _LATER_KEYS}
            later[KEYS["stages"]] = _spaced(later[KEYS["stages"]])
            later["layers_per_stage"] = _spaced(stage_layers(point))
            later |= {key: row.pop(key) for key in _LAST_KEYS}
            modules = KEYS["recompute_modules"]
            later[modules] = _spaced(later[modules])
            later["is_estimate"] = is_estimate(point)
            first = {"rank": ranks.get(id(point)), "is_own": point is self.own}
            rows.append(first | row | later)
        return rows

    @property
    def answer(self) -> str:
        """The layouts to try and what was pruned, in words."""
        return answer(self)

    def text(self) -> str:
        """Heading, table and answer, at most 80 columns wide."""
        return text_report(self)

    def to_csv(self) -> str:
        """The rows as CSV, with a header."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        change = self.first_change
        request, best = self.request, self.cost
        return {
            "schema_version": SCHEMA_VERSION,
            "title": request.plan.title or request.plan.build_model().name,
            "objective": request.objective,
            "nodes": list(request.nodes),
            "kept": sorted(KEYS[name] for name in request.kept),
            "margin": request.margin,
            "within": dict(request.limits),
            "library": request.library,
            "budget_s": request.budget,
            "is_complete": self.is_complete and not self.is_interrupted,
            "is_interrupted": self.is_interrupted,
            "plans": self._json(self.points),
            "risky": self._json(self.risky),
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
            **({"cost": best.to_json()} if best else {}),
            "answer": self.answer,
        }

    @property
    def points(self) -> tuple[Point, ...]:
        """The rows of the table: the ranked layouts, and the plan as given."""
        is_ranked = any(point is self.own for point in self.ranked)
        return self.ranked if is_ranked else (*self.ranked, self.own)

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot each layout's step time and memory, and save it to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is not a supported format.
        """
        from rehearsal.simulator.analyses.search.drawing import draw  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import finished  # noqa: PLC0415 - same

        return finished(lambda: draw(self), path)

    def _json(self, points: tuple[Point, ...]) -> list[dict[str, Any]]:
        ranks = {id(point): rank for rank, point in enumerate(self.ranked, 1)}
        front, to_try = ({*map(id, each)} for each in (self.front, self.to_try))
        plain = self._scaling(points).to_json()["points"] if points else []
        return [
            {
                "rank": ranks.get(id(point)),
                "is_own": point is self.own,
                "is_on_front": id(point) in front,
                "is_measured": not is_unmeasured(point),
                "is_to_try": id(point) in to_try,
                "is_estimate": is_estimate(point),
                **fields,
                "set": {k: v for k, v in fields["set"].items() if v is not None},
                "layers_per_stage": stage_layers(point),
            }
            for point, fields in zip(points, plain, strict=True)
        ]

    def _scaling(self, points: tuple[Point, ...]) -> Scaling:
        """Points as a sweep, whose rows and JSON a search shares."""
        return Scaling(
            plan=self.request.plan,
            keys=tuple(KEYS.values()),
            engine="event",
            is_weak=False,
            notes=(),
            points=points,
        )

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        name = self.request.plan.title or self.request.plan.build_model().name
        return f"<Search: {name}, {len(self.ranked)} plans>"

    def _repr_html_(self) -> str:
        """Table and answer for a notebook."""
        return html_report(self)


def _costs(point: Point) -> tuple[float, float, int]:
    measures = point.measures
    assert measures
    return measures.step_time_s, measures.memory_peak_bytes, measures.devices


def _spaced(sizes: Sequence[object] | None) -> str | None:
    return " ".join(map(str, sizes)) if sizes else None
