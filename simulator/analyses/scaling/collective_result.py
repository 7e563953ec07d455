"""The result of `scale` for collective benchmarks: its points, table and conclusion."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.point_columns import (
    INTERVAL_HEADING,
    format_interval,
    list_setting_columns,
)
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, all_are, build_row
from rehearsal.simulator.output.table_report import TableReport
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.sweeping.points import format_settings
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import BytesPerSecond, Ratio, Seconds, format_quantity

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_TIE_TOLERANCE: Ratio = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectivePoint:
    """One combination of settings in a sweep of collectives; without figures if it cannot run.

    Fields:
        settings: The value of each swept key.
        plan_number: The position of its base plan in the sweep, from 1.
        status: `completed`, `invalid` or `infeasible`.
        reason: Why there is no prediction, or empty.
        algorithm, protocol: Those that ran, joined by ` + ` for several patterns.
        interval_s: 90 % prediction interval of the time.
        algbw, busbw: The algorithm and bus bandwidth, as in nccl-tests.
    """

    settings: Mapping[str, Any]
    plan_number: int
    status: str = "completed"
    reason: str = ""
    plan: CollectivePlan | None = None
    algorithm: str | None = None
    protocol: str | None = None
    time_s: Seconds | None = None
    interval_s: tuple[Seconds, Seconds] | None = None
    algbw: BytesPerSecond | None = None
    busbw: BytesPerSecond | None = None
    warnings: tuple[str, ...] = ()

    @property
    def is_feasible(self) -> bool:
        """Whether the collective can run."""
        return self.status == "completed"


_format_rate = partial(format_quantity, unit="B/s")
_COLUMNS: tuple[Column[CollectivePoint], ...] = (
    Column("ranks", "ranks", lambda point: point.plan and point.plan.num_ranks, priority=3),
    Column("size_bytes", None, lambda point: point.plan and point.plan.collective.size),
    Column("algorithm_run", "ran as", attrgetter("algorithm"), role="answer", is_text=True),
    Column("protocol_run", "protocol", attrgetter("protocol"), priority=2, is_text=True),
    Column("collective_time_s", "time", attrgetter("time_s"), format_seconds, role="answer"),
    Column("algbw_bytes_per_s", "algbw", attrgetter("algbw"), _format_rate, role="answer"),
    Column("busbw_bytes_per_s", "busbw", attrgetter("busbw"), _format_rate, role="answer"),
    Column("interval_low_s", None, lambda point: point.interval_s and point.interval_s[0]),
    Column("interval_high_s", None, lambda point: point.interval_s and point.interval_s[1]),
    Column(
        None,
        INTERVAL_HEADING,
        attrgetter("interval_s"),
        lambda interval: format_interval(interval, format_seconds),
        priority=1,
    ),
    Column("status", None, attrgetter("status")),
    Column("reason", None, attrgetter("reason")),
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class CollectiveScaling(Tabular):
    """Result of `scale` for plans with `[collective]`: one prediction per combination of values.

    Rows have the swept values, `algorithm_run`, `collective_time_s`, `algbw_bytes_per_s` and
    `busbw_bytes_per_s`, among others. With several plans, `plan` names each row's.

    Fields:
        plans: the base plans.
        keys: the swept keys; the last one varies fastest.
        points: the predictions, in sweep order.
        notes: the keys that the sweep ignored or derived, and warnings.
        is_interrupted: whether Ctrl-C ended the sweep early.
    """

    plans: tuple[CollectivePlan, ...]
    keys: tuple[str, ...]
    points: tuple[CollectivePoint, ...]
    notes: tuple[str, ...]
    is_interrupted: bool

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        return f"{', '.join(self._names)}: sweep over {', '.join(map(display_key, self.keys))}"

    @property
    def _names(self) -> list[str]:
        """Each plan's name, numbered if another plan has the same."""
        names = [plan.title or plan.collective.pattern for plan in self.plans]
        return [f"{n} ({i})" if names.count(n) > 1 else n for i, n in enumerate(names, 1)]

    def _label(self, point: CollectivePoint) -> dict[str, Any]:
        """Return a point's swept values, after its plan's name if there are several plans."""
        plan = {"plan": self._names[point.plan_number - 1]} if len(self.plans) > 1 else {}
        return {**plan, **point.settings}

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        return [self._label(point) | build_row(_COLUMNS, point) for point in self.points]

    @property
    def answer(self) -> str:
        """The fastest point of each pattern, size and number of ranks that has several."""
        rivals: dict[str, list[CollectivePoint]] = {}
        for point in self.points:
            if plan := point.plan:
                size = format_quantity(plan.collective.size, "B")
                work = f"{plan.collective.pattern} of {size} on {plan.num_ranks:,} ranks"
                rivals.setdefault(work, []).append(point)
        if not rivals:
            return "No configuration in the sweep can run."
        lines = [
            f"Fastest {work}: {self._describe_fastest(points)}."
            for work, points in rivals.items()
            if len(points) > 1
        ]
        best = max(self.points, key=lambda point: point.busbw or 0.0)
        highest = f"{format_settings(self._label(best))}, {_format_rate(best.busbw or 0.0)}"
        return "\n".join(lines) or f"Highest bus bandwidth: {highest}."

    def _describe_fastest(self, points: list[CollectivePoint]) -> str:
        times = [point.time_s or 0.0 for point in points]
        best, *ties = (
            format_settings(self._label(point))
            for point, time in zip(points, times, strict=True)
            if time <= (1 + _TIE_TOLERANCE) * min(times)
        )
        tie_text = f"; tied with: {' | '.join(ties)}" if ties else ""
        return f"{best}, {format_seconds(min(times))}{tie_text}"

    def _build_report(self) -> TableReport:
        reasons = [*dict.fromkeys(point.reason for point in self.points if point.reason)]
        status: Column[CollectivePoint] = Column(
            None,
            "status",
            lambda point: point.reason and f"{point.status} [{reasons.index(point.reason) + 1}]",
            is_redundant=all_are(""),
            role="answer",
            is_text=True,
        )
        labels = [*map(self._label, self.points)]
        label_columns = list_setting_columns(labels)
        swept = {column.heading for column in label_columns}
        figures = [column for column in (*_COLUMNS, status) if column.heading not in swept]
        table = Table.build(label_columns, labels) | Table.build(figures, self.points)
        failed_rows = {row for row, point in enumerate(self.points) if not point.is_feasible}
        return TableReport(
            title=self.title,
            conclusion=self.answer.splitlines(),
            table=table.hide_constants(failed_rows).fit(REPORT_WIDTH),
            notes=[f"[{number}] {reason}." for number, reason in enumerate(reasons, 1)],
            details=[f"Note: {note}." for note in self.notes],
        )

    def text(self) -> str:
        """Return the report that `simulate scale` prints: the conclusion, then one table."""
        return self._build_report().text()

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "title": self.title,
            "keys": list(self.keys),
            "is_interrupted": self.is_interrupted,
            "notes": list(self.notes),
            "points": [{"set": self._label(p), **build_row(_COLUMNS, p)} for p in self.points],
            "answer": self.answer,
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot time and bus bandwidth, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.scaling.collective_plot import draw_collectives  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        labels = [*map(self._label, self.points)]
        return render_figure(lambda: draw_collectives(self.title, labels, self.rows), path)

    @override
    def __repr__(self) -> str:
        return f"<CollectiveScaling: {self.title}, {len(self.points)} points>"

    @notebook_html
    def _repr_html_(self) -> str:
        return self._build_report().to_html()
