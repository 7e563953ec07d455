"""What a search found: the best plans in order, and what became of all others."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.curve import Scaling
from rehearsal.simulator.analyses.search.measured_kinds import is_unmeasured
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import KEYS
from rehearsal.simulator.analyses.search.table import answer, html_report, text_report
from rehearsal.simulator.output.reporting.frames import Tabular
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.cost import RunCost, run_cost
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Search(Tabular):
    """Splits of a plan, compared.

    Fields:
        request: what was asked for.
        ranked: plans that fit, the best first, all predicted with events.
        own: the plan as it was given; among `ranked` if it fits.
        num_priced: splits that fit and were predicted one by one [1].
        left_out: how many splits were left out, by reason.
        first_change: of the choices in which the best plan differs from the given one,
            the one that alone gains most; its settings name it. None if none gains.
        relaxations: where nothing fits, constraints without which something does.
        is_interrupted: whether somebody stopped it.
        nearest: where splits fit, and no run keeps its limits, what the nearest takes.
    """

    request: Request
    ranked: tuple[Point, ...]
    own: Point
    num_priced: int
    left_out: Mapping[str, int]
    relaxations: tuple[str, ...]
    first_change: Point | None = None
    is_interrupted: bool = False
    nearest: str = ""

    @property
    def best(self) -> Plan | None:
        """The best plan, which can be predicted, written and run; None without any."""
        if not self.ranked:
            return None
        found = self.ranked[0].plan
        assert found is not None
        if found.cluster.nodes == self.request.plan.cluster.nodes:
            return found.replace({"expect": None})
        # A title may name the devices, and bounds are those of another plan.
        return found.replace({"expect": None, "title": None, "description": None})

    @property
    def cost(self) -> RunCost | None:
        """What the best plan's whole run takes; None if nothing says how long it is."""
        plan = self.ranked[0].plan if self.ranked else None
        if plan is None or plan.run is None:
            return None
        assert self.ranked[0].measures
        return run_cost(plan, self.ranked[0].measures.step_time_s)

    @property
    def front(self) -> tuple[Point, ...]:
        """Ranked plans that no other beats or equals in time, memory and devices."""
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
        """One flat row a plan, in SI base units; the plan as given is the last."""
        points = self.points
        numbers = {id(point): rank for rank, point in enumerate(self.ranked, 1)}
        return [
            {"rank": numbers.get(id(point)), "is_own": point is self.own, **row}
            for point, row in zip(points, self._scaling.rows, strict=True)
        ]

    @property
    def answer(self) -> str:
        """The best plan, what bounds it, and what was left out, in words."""
        return answer(self)

    def text(self) -> str:
        """Heading, table and answer, at most 80 columns wide."""
        return text_report(self)

    def to_csv(self) -> str:
        """Rows under their names."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        points = self._scaling.to_json()["points"]
        front = [id(point) for point in self.front]
        ranks = [
            {
                "rank": row["rank"],
                "is_own": row["is_own"],
                "is_on_front": id(point) in front,
                "is_measured": not is_unmeasured(point),
            }
            for row, point in zip(self.rows, self.points, strict=True)
        ]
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
            "is_interrupted": self.is_interrupted,
            "plans": [rank | point for rank, point in zip(ranks, points, strict=True)],
            "num_priced": self.num_priced,
            "left_out": [
                {"reason": reason, "count": count}
                for reason, count in self.left_out.items()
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
        """All of the table: what is ranked, and the plan as given."""
        is_ranked = any(point is self.own for point in self.ranked)
        return self.ranked if is_ranked else (*self.ranked, self.own)

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Parts of each plan's step as a matplotlib figure, written to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is none that is written.
        """
        from rehearsal.simulator.analyses.scaling.drawing import bars  # noqa: PLC0415 - same
        from rehearsal.simulator.output.plot.style import finished  # noqa: PLC0415 - matplotlib is heavy

        varying = [
            key
            for key in KEYS.values()
            if len({repr(point.settings[key]) for point in self.points}) > 1
        ]
        named = (
            replace(point, settings={key: point.settings[key] for key in varying})
            for point in self.points
        )
        scaling = replace(self._scaling, points=tuple(named), keys=tuple(varying))
        return finished(lambda: bars(scaling), path)

    @property
    def _scaling(self) -> Scaling:
        """The same points as a curve has them."""
        return Scaling(
            plan=self.request.plan,
            keys=tuple(KEYS.values()),
            engine="event",
            is_weak=False,
            notes=(),
            points=self.points,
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
