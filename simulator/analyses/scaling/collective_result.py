"""The result of `scale` for collective benchmarks: its points, table and conclusion."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.learn_command import UNSAVED, PlanOrigin
from rehearsal.simulator.analyses.named_variants import PLAN_KEY, list_point_overrides
from rehearsal.simulator.analyses.point_unknowns import (
    declare_data_columns,
    declare_json_column,
    list_ranking_findings,
)
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.scaling.differing_defaults import (
    list_collective_defaults,
    list_kept_columns,
)
from rehearsal.simulator.analyses.scaling.next_steps import choose_next_steps
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.row_names import name_rows
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, build_grid
from rehearsal.simulator.analyses.scaling.sweep_findings import iter_assumed, iter_grid_findings
from rehearsal.simulator.analyses.scaling.sweep_view import (
    SweepView,
    number_duplicates,
)
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    CurveScan,
    Threshold,
    list_thresholds,
)
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_collective_effects
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import RANGES_INTERRUPTED, Answer
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.unknowns import Ranking
from rehearsal.simulator.output.table import Column, build_row
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.intervals.uncertainty import UnknownEffect
from rehearsal.simulator.prediction.sweeping.points import describe_issues
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.units import BytesPerSecond, Seconds, format_quantity

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_SIZE_KEYS = {"collective.size", "collective.ranks", *CLUSTER_SIZE_KEYS}


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectivePoint:
    """One combination of settings in a sweep of collectives; without figures if it cannot run.

    Fields:
        settings: The value of each swept key.
        plan_number: The position of its base plan in the sweep, from 1.
        status: `completed`, `invalid` or `infeasible`.
        issues: Why there is no prediction.
        algorithm, protocol: Those that ran, joined by ` + ` for several patterns.
        interval_s: 90 % prediction interval of the time.
        unknowns: What that interval is made of, the largest effect first.
        algbw, busbw: The algorithm and bus bandwidth, as in nccl-tests.
        findings: Warnings about this point.
        fastest_time_s: The time with custom algorithms, where NCCL cannot see the links.
    """

    settings: Mapping[str, Any]
    plan_number: int
    status: str = "completed"
    issues: tuple[PlanIssue, ...] = ()
    plan: CollectivePlan | None = None
    algorithm: str | None = None
    protocol: str | None = None
    time_s: Seconds | None = None
    interval_s: tuple[Seconds, Seconds] | None = None
    unknowns: tuple[UnknownEffect, ...] = ()
    algbw: BytesPerSecond | None = None
    busbw: BytesPerSecond | None = None
    findings: tuple[Finding, ...] = ()
    fastest_time_s: Seconds | None = None

    @property
    def reason(self) -> str:
        """Why there is no prediction in one line, or empty."""
        return describe_issues(self.issues)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The `findings`, one line each."""
        return tuple(map(describe_finding, self.findings))

    @property
    def is_feasible(self) -> bool:
        """Whether the collective can run."""
        return self.status == "completed"


def _rank(point: CollectivePoint) -> Ranking | None:
    return None if point.time_s is None else Ranking(point.time_s, point.unknowns)


_format_rate = partial(format_quantity, unit="B/s")
_TIME = Column("collective_time_s", "time", attrgetter("time_s"), format_seconds, role="answer")
_ALGBW = Column("algbw_bytes_per_s", "algbw", attrgetter("algbw"), _format_rate)
_BUSBW = Column("busbw_bytes_per_s", "busbw", attrgetter("busbw"), _format_rate)
COLLECTIVE_QUANTITIES = {
    "time": Quantity("time", _TIME, get_interval=attrgetter("interval_s")),
    "algbw": Quantity("algorithm bandwidth", _ALGBW, "highest"),
    "busbw": Quantity("bus bandwidth", _BUSBW, "highest"),
}
_COLUMNS: tuple[Column[CollectivePoint], ...] = (
    Column("ranks", "ranks", lambda point: point.plan and point.plan.num_ranks, priority=3),
    Column("size_bytes", None, lambda point: point.plan and point.plan.collective.size),
    Column("algorithm_run", "ran as", attrgetter("algorithm"), role="answer", is_text=True),
    Column("protocol_run", "protocol", attrgetter("protocol"), priority=2, is_text=True),
    *(_TIME, _ALGBW, _BUSBW),
    Column("interval_low_s", None, lambda point: point.interval_s and point.interval_s[0]),
    Column("interval_high_s", None, lambda point: point.interval_s and point.interval_s[1]),
    Column("status", None, attrgetter("status")),
    Column("reason", None, attrgetter("reason")),
    Column(
        "fastest_time_s", "custom", attrgetter("fastest_time_s"), format_seconds, is_optional=True
    ),
    *declare_data_columns(_rank),
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class CollectiveScaling(Publishable):
    """Result of `scale` for plans with `[collective]`: one prediction per combination of values.

    Rows have the swept values, `algorithm_run`, `collective_time_s`, `algbw_bytes_per_s` and
    `busbw_bytes_per_s`, among others. With several plans, `plan` names each row's.

    Fields:
        plans: the base plans.
        keys: the swept keys; the last one varies fastest.
        points: the predictions, in sweep order.
        is_interrupted: whether Ctrl-C ended the sweep early.
        key_groups: the swept keys, with those that vary together in one tuple.
        quantity: what the table and the plot show. None if the sweep chooses.
    """

    plans: tuple[CollectivePlan, ...]
    keys: tuple[str, ...]
    points: tuple[CollectivePoint, ...]
    is_interrupted: bool
    key_groups: tuple[tuple[str, ...], ...] = ()
    quantity: str | None = None
    _scans: tuple[CurveScan, ...] = ()
    _notes: tuple[Finding, ...] = ()
    _origins: tuple[PlanOrigin, ...] = ()
    _question: Question | None = None

    @property
    def notes(self) -> tuple[str, ...]:
        """The keys that the sweep ignored or derived, and warnings."""
        return tuple(map(describe_finding, self._notes))

    @property
    def thresholds(self) -> tuple[Threshold, ...]:
        """Where another curve becomes the best, such as a ring beyond some message size."""
        return list_thresholds(self._scans)

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        return self._build_view().title

    @property
    def _names(self) -> list[str]:
        """Each plan's name, numbered if another plan has the same."""
        return number_duplicates([plan.title or plan.collective.pattern for plan in self.plans])

    def _label(self, point: CollectivePoint) -> dict[str, Any]:
        """Return a point's swept values, after its plan's name if there are several plans."""
        plan = {PLAN_KEY: self._names[point.plan_number - 1]} if len(self.plans) > 1 else {}
        return {**plan, **point.settings}

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        columns = self._list_columns()
        return [self._label(point) | build_row(columns, point) for point in self.points]

    def _list_columns(self) -> list[Column[CollectivePoint]]:
        kept = list_kept_columns(self._build_view().grid.kept_by_point)
        return [*self._list_defaults(), *kept, *_COLUMNS]

    def _list_effects(self) -> list[RowEffect]:
        return [] if self.is_interrupted else list_collective_effects(self.points)

    def _list_defaults(self) -> list[Column[CollectivePoint]]:
        """Return a column for each default that differs between points and moves a time."""
        return [] if self.is_interrupted else list_collective_defaults(self.points)

    @property
    def answer(self) -> str:
        """The lines above the table: which point is best at the largest size, and why."""
        return Answer("", [], self._build_view().list_answers()).conclusion

    def _build_view(self) -> SweepView:
        groups = list(self.key_groups or zip(self.keys))
        if len(self.plans) > 1:
            groups.insert(0, (PLAN_KEY,))
        base_plans = [self.plans[point.plan_number - 1] for point in self.points]
        grid = build_grid(
            [(self._label(p), p) for p in self.points], groups, _SIZE_KEYS, base_plans
        )

        def derive(position: Position, settings: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
            plan = base_plans[grid.rows[position]]
            return plan, list_point_overrides(plan, settings)

        plans = [point.plan for point in self.points if point.plan]
        jobs = {(plan.collective.pattern, plan.collective.size, plan.num_ranks) for plan in plans}
        # Times of different jobs do not compare; their bus bandwidths do.
        name = self.quantity or ("busbw" if len(jobs) > 1 else "time")
        return SweepView(
            ", ".join(self._names),
            replace(grid, derive=derive),
            COLLECTIVE_QUANTITIES[name],
            scans=self._scans,
        )

    @override
    def _build_report(self, *, explain: bool = False, is_complete: bool = True) -> Answer:
        view = self._build_view()
        defaults = self._list_defaults()
        table = view.build_table([*_COLUMNS, *defaults], (), explain=explain)
        headings = {column.heading for column in table.columns}
        get_times = attrgetter("time_s", "fastest_time_s")
        measurements = list_ranking_findings(map(_rank, self.points))
        plan_origins = self._origins or [UNSAVED] * len(self.plans)
        origins = [plan_origins[point.plan_number - 1] for point in self.points]
        findings = [
            *view.list_answers(explain=is_complete),
            *iter_grid_findings(view, headings),
            *iter_assumed(view, self._list_effects(), defaults, headings, get_times),
            *self._notes,
            *choose_next_steps(view, measurements, origins, is_interrupted=self.is_interrupted),
        ]
        return Answer(view.title, [table], findings, partial(name_rows, view.grid))

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, each with its effect on one row; predicted when read."""
        return [effect.assumption for effect in self._list_effects()]

    def text(self, *, explain: bool = False) -> str:
        """Return the report that `simulate scale` prints; `explain` gives each point a row."""
        return self._build_report(explain=explain, is_complete=explain).text(explain=explain)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        columns = [*self._list_columns(), declare_json_column(_rank)]
        return {
            "schema_version": SCHEMA_VERSION,
            "title": self.title,
            "keys": list(self.keys),
            "is_interrupted": self.is_interrupted,
            "notes": list(self.notes),
            "points": [{"set": self._label(p), **build_row(columns, p)} for p in self.points],
            "answer": self.answer,
            "thresholds": [threshold.to_json() for threshold in self.thresholds],
            "findings": self.findings.to_json(),
            "assumptions": [*map(asdict, self.assumptions)],
        }

    @override
    def _name_base_plans(self) -> dict[str, CollectivePlan]:
        return dict(zip(self._names, self.plans, strict=True))

    @override
    def _draw(self) -> Figure:
        view = self._build_view()
        is_default = self.quantity is None and view.quantity.column is _BUSBW
        return view.draw([COLLECTIVE_QUANTITIES["time"]] if is_default else [])

    @override
    def __repr__(self) -> str:
        return f"<CollectiveScaling: {self.title}, {len(self.points)} points>"

    @override
    def _build_bare_report(self) -> Answer:
        view = self._build_view()
        table = view.build_table(_COLUMNS, (), explain=False)
        return Answer(view.title, [table], [RANGES_INTERRUPTED])
