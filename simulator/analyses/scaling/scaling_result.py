"""The result of `scale`: its points, table rows and conclusion."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from html import escape
from math import inf
from textwrap import wrap
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.memory_limit import format_memory_limits
from rehearsal.simulator.analyses.run_table import (
    build_verdict_columns,
    format_run_cells,
    format_run_conclusion,
    format_run_table,
    format_standard_error,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import SizeIncrease, find_scaling_limit
from rehearsal.simulator.analyses.scaling.scaling_summary import (
    common_device_noun,
    format_conclusion,
    group_by_curve_label,
)
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.output.reporting.table_formatting import (
    align_columns,
    format_html_table,
    format_rate,
    format_seconds,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.key_aliases import display_key
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import (
    CLUSTER_SIZE_KEYS,
    PointMetrics,
    SweepPoint,
    format_settings,
    have_same_sample_flop,
    short_names,
)
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio, format_memory

if TYPE_CHECKING:
    from matplotlib.figure import Figure


REPORT_WIDTH = 80
# Headings of the columns that are dropped, in this order, if the table is too wide.
_COLUMN_DROP_ORDER = (
    *("90 % interval", "host", "speedup", "bubble", "samples/s", "data"),
    *("batch", "comm", "memory", "tokens/s", "MFU", "efficiency"),
)

_Row = dict[str, Any]
_Column = tuple[str, str, Callable[[Any], str]]
_EMPTY_CELL = "–"


# Heading, key in the row, formatter.
_COLUMNS: tuple[_Column, ...] = (
    ("step time", "step_time_s", format_seconds),
    ("samples/s", "samples_per_s", format_rate),
    ("tokens/s", "tokens_per_s", format_rate),
    ("speedup", "speedup", "{:.2f}".format),
    ("efficiency", "efficiency", "{:.1%}".format),
    ("MFU", "mfu", "{:.1%}".format),
    ("comm", "exposed_communication_share", "{:.1%}".format),
    ("bubble", "bubble_share", "{:.1%}".format),
    ("host", "host_share", "{:.1%}".format),
    ("memory", "memory_peak_bytes", format_memory),
)


def _build_cells(scaling: Scaling) -> tuple[list[str], list[tuple[list[str], str]]]:
    """Return the scaling table's headings and each sweep point's cells and failure reason."""
    point_rows = scaling.rows
    short_key_names = short_names(scaling.keys)
    table_columns: list[_Column] = [(short_key_names[key], key, str) for key in scaling.keys]
    # Show the DP size and the batch size if they vary, unless they are swept keys already.
    for heading, name, is_swept in (
        ("data", "data", "data" in short_key_names.values()),
        ("batch", "batch_global", "batch.global" in short_key_names),
    ):
        if len({row[name] for row in point_rows} - {None}) > 1 and not is_swept:
            table_columns.append((heading, name, str))
    table_columns.append((f"{common_device_noun(scaling.points)}s", "devices", "{:,}".format))
    table_columns += [
        column
        for column in _COLUMNS
        if column[1] != "tokens_per_s" or any(row[column[1]] for row in point_rows)
    ]
    if any(row["standard_error_s"] is not None for row in point_rows):
        for row, point in zip(point_rows, scaling.points, strict=True):
            row["noise"] = format_standard_error(point.measures) or None
        table_columns.insert(table_columns.index(_COLUMNS[0]) + 1, ("std. error", "noise", str))
    headings = [*(heading for heading, _, _ in table_columns), "status", "90 % interval"]
    body = [
        ([*_format_cells(row, table_columns), *_format_status(row)], row["reason"])
        for row in point_rows
    ]
    return headings, body


def _format_cells(point_row: _Row, columns: list[_Column]) -> list[str]:
    return [
        _EMPTY_CELL if point_row[name] is None else formatter(point_row[name])
        for _, name, formatter in columns
    ]


def _format_status(point_row: _Row) -> tuple[str, str]:
    status = str(point_row["status"]).replace("_", " ")
    if point_row["interval_low_s"] is None:
        return status, _EMPTY_CELL
    low, high = (
        format_seconds(point_row["interval_low_s"]),
        format_seconds(point_row["interval_high_s"]),
    )
    return status, f"{low} … {high}"


def _wrap_to_report_width(text: str, indent: int = 0) -> list[str]:
    prefix = " " * indent
    return wrap(
        text,
        REPORT_WIDTH,
        initial_indent=prefix,
        subsequent_indent=f"{prefix}  ",
        break_long_words=False,
        break_on_hyphens=False,
    )


def _format_table(scaling: Scaling) -> list[str]:
    """Format the scaling table as text, dropping columns until it fits the report width."""
    headings, body = _build_cells(scaling)
    if not body:
        return []
    point_rows = scaling.rows  # the property rebuilds all rows on each access
    order = sorted(range(len(body)), key=lambda i: _row_sort_key(point_rows[i]))
    reason_numbers = _number_reasons(scaling)
    table_rows = [list(headings)]
    for index in order:
        row, reason = body[index]
        status_index = headings.index("status")
        footnotes = ", ".join(
            str(reason_numbers[single_reason]) for single_reason in _split_reasons(reason)
        )
        status = f"{row[status_index]} [{footnotes}]" if footnotes else row[status_index]
        table_rows.append([*row[:status_index], status, *row[status_index + 1 :]])
    if all(row["status"] == "completed" for row in point_rows):
        _drop_column(table_rows, "status")
    swept_headings = short_names(scaling.keys).values()
    drop_order = [heading for heading in _COLUMN_DROP_ORDER if heading not in swept_headings]
    if len({row["devices"] for row in point_rows} - {None}) == 1:
        # On one cluster size, the efficiency only repeats the speedup.
        _drop_column(table_rows, "efficiency")
        drop_order.sort(key=lambda heading: heading == "speedup")
    for heading in drop_order:
        if max(map(len, align_columns(table_rows, num_left=0))) <= REPORT_WIDTH - 2:  # the indent
            break
        _drop_column(table_rows, heading)
    return [f"  {line}" for line in align_columns(table_rows, num_left=0)]


def _build_run_rows(scaling: Scaling, *, energy: bool) -> list[dict[str, str]]:
    """Return the swept values and the cells of the whole run for each point that has one."""
    names = short_names(scaling.keys)
    return [
        {names[key]: str(value) for key, value in point.settings.items()}
        | format_run_cells(point.measures, energy=energy)
        for point in scaling.points
        if point.measures and point.measures.run
    ]


def _format_memory_warning(scaling: Scaling) -> list[str]:
    """Name the points that fit only narrowly, unless the table of runs gives the verdicts."""
    names = [
        format_settings(point.settings)
        for point in scaling.points
        if point.is_feasible
        and point.measures
        and point.measures.memory_verdict == "close"
        and not point.measures.run
    ]
    return [f"Close to OOM: {' | '.join(names)}."] if names else []


def _drop_column(table_rows: list[list[str]], heading: str) -> None:
    if heading in table_rows[0]:
        index = table_rows[0].index(heading)
        for row in table_rows:
            del row[index]


def _row_sort_key(point_row: _Row) -> tuple[float, float]:
    """Sort by device count, then by throughput, with failed points last."""
    throughput = point_row["samples_per_s"]
    num_devices = point_row["devices"] if throughput else None
    return (num_devices or inf, -(throughput or 0))


def _number_reasons(scaling: Scaling) -> dict[str, int]:
    """Assign a footnote number to each distinct failure reason."""
    reasons = dict.fromkeys(part for row in scaling.rows for part in _split_reasons(row["reason"]))
    return {reason: number for number, reason in enumerate(reasons, 1)}


def _split_reasons(reason: str) -> list[str]:
    return reason.split(" | ") if reason else []


def _format_html(scaling: Scaling) -> str:
    """Format the heading, notes, table and conclusion as HTML."""
    headings, body = _build_cells(scaling)
    head = "".join(f"<th>{escape(heading)}</th>" for heading in headings)
    lines = []
    for row, reason in body:
        tooltip = f' title="{escape(reason)}"' if reason else ""
        row_html = "".join(f"<td>{escape(cell)}</td>" for cell in row)
        lines.append(f"<tr{tooltip}>{row_html}</tr>")
        if reason:
            lines.append(f'<tr><td colspan="{len(row)}"><i>{escape(reason)}</i></td></tr>')
    notes = "".join(f"<br><small>{escape(note)}</small>" for note in scaling.notes)
    conclusion = "<br>".join(
        map(escape, [*scaling.answer.split("\n"), *_format_memory_warning(scaling)])
    )
    run_table = ""
    if run_rows := _build_run_rows(scaling, energy=True):
        cell_grid = [list(run_rows[0]), *(list(row.values()) for row in run_rows)]
        run_table = format_html_table("The whole run", cell_grid, ())
    return (
        f"<p><b>{escape(scaling.title)}</b>{notes}</p>"
        f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(lines)}</tbody></table>"
        f"{run_table}<p>{conclusion}</p>"
    )


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Scaling(Tabular):
    """Result of `scale`: one prediction per combination of the swept values.

    Speedup is throughput relative to a baseline point, and efficiency is speedup
    divided by the ratio of GPU counts. If the GPU count varies, a point's baseline has
    the fewest GPUs and the same values for all other keys. Otherwise the baseline is
    the first point that can run. Models with different FLOPs per sample are never
    compared.

    Fields:
        plan: the base plan.
        keys: the swept keys; the last one varies fastest.
        engine: the prediction engine that was used.
        is_weak: whether the global batch size grew with the GPU count.
        notes: descriptions of other keys that the sweep adjusted.
        points: the predictions, in sweep order.
        is_interrupted: whether Ctrl-C ended the sweep early.
    """

    plan: Plan
    keys: tuple[str, ...]
    engine: Engine
    is_weak: bool
    notes: tuple[str, ...]
    points: tuple[SweepPoint, ...]
    is_interrupted: bool = False

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        kind = "weak scaling" if self.is_weak else "scaling"
        return f"{plan_name(self.plan)}: {kind} over {', '.join(map(display_key, self.keys))}"

    @property
    def reference(self) -> PointMetrics | None:
        """Metrics of the first point that fits in memory, else of the first point."""
        return _first_feasible_metrics(self.points)

    @property
    def stop(self) -> SizeIncrease | None:
        """The first increase in GPU count with less than 1.5x speedup per doubling, or None."""
        return find_scaling_limit(self.points)

    @property
    def answer(self) -> str:
        """The conclusion as text: how far each curve scales, its bottleneck, and the best runs."""
        scaling_text = format_conclusion(self.points, is_interrupted=self.is_interrupted)
        outcomes = [(point.settings, point.is_feasible) for point in self.points if point.measures]
        limits = format_memory_limits(outcomes)
        return "\n".join([scaling_text, *limits, *format_run_conclusion(self.points)])

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        return [self._build_row(point) for point in self.points]

    @property
    def _has_run(self) -> bool:
        return self.plan.run is not None or any(key.startswith("run.") for key in self.keys)

    def _build_row(self, point: SweepPoint) -> dict[str, Any]:
        plan, metrics = point.plan, point.measures
        speedup, efficiency = self.relative(point)
        return {
            **point.settings,
            "devices": point.devices,
            "data": plan.parallelism.data if plan else None,
            "batch_global": plan.batch.global_ if plan else None,
            "status": point.status,
            "step_time_s": metrics and metrics.step_time_s,
            "interval_low_s": metrics and metrics.interval_s[0],
            "interval_high_s": metrics and metrics.interval_s[1],
            "samples_per_s": metrics and metrics.samples_per_s,
            "tokens_per_s": metrics and metrics.tokens_per_s,
            "speedup": speedup,
            "efficiency": efficiency,
            "mfu": metrics and metrics.mfu,
            "exposed_communication_share": metrics and metrics.share("exposed_communication_s"),
            "bubble_share": metrics and metrics.share("bubble_s"),
            "host_share": metrics and metrics.share("host_s"),
            "memory_peak_bytes": metrics and metrics.memory_peak_bytes,
            "reason": point.reason,
            **build_verdict_columns(metrics, has_run=self._has_run),
        }

    def relative(self, point: SweepPoint) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and scaling efficiency; None for both without a baseline."""
        metrics, baseline = point.measures, self._find_baseline(point)
        if metrics is None or baseline is None:
            return None, None
        speedup = metrics.samples_per_s / baseline.samples_per_s
        return speedup, speedup * baseline.devices / metrics.devices

    def _find_baseline(self, point: SweepPoint) -> PointMetrics | None:
        """Return the metrics that the speedup of `point` is relative to."""
        metrics = point.measures
        comparable = [
            other
            for other in self.points
            if metrics and other.measures and have_same_sample_flop(other.measures, metrics)
        ]
        if len({other.measures.devices for other in self.points if other.measures}) == 1:
            return _first_feasible_metrics(comparable)
        if len(group_by_curve_label(self.points)) > 1:
            settings = _non_size_settings(point)
            comparable = [other for other in comparable if _non_size_settings(other) == settings]
        return _first_feasible_metrics(sorted(comparable, key=lambda other: other.devices or 0))

    def text(self, *, energy: bool = False) -> str:
        """Return the report that `simulate scale` prints, at most 80 columns wide.

        Columns that do not fit are omitted; `rows` has all of them. Points are sorted
        by GPU count, then by throughput. With `[run]`, a second table gives each whole
        run, and `energy` adds that column to it.
        """
        notes = (*self.notes, f"engine {self.engine}")
        heading = [
            *_wrap_to_report_width(self.title),
            *(line for note in notes for line in _wrap_to_report_width(note, 2)),
        ]
        reasons = _number_reasons(self).items()
        footnotes = [
            line for reason, i in reasons for line in _wrap_to_report_width(f"[{i}] {reason}", 2)
        ]
        conclusion = [
            line
            for paragraph in (*self.answer.split("\n"), *_format_memory_warning(self))
            for line in _wrap_to_report_width(paragraph)
        ]
        run_table = format_run_table(
            _build_run_rows(self, energy=energy), REPORT_WIDTH - 2, len(self.keys)
        )
        run_table = [line and f"  {line}" for line in run_table]
        sections = [heading, _format_table(self), footnotes, run_table, conclusion]
        return "\n\n".join("\n".join(section) for section in sections if section)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "title": self.title,
            "engine": self.engine,
            "keys": list(self.keys),
            "is_weak": self.is_weak,
            "is_interrupted": self.is_interrupted,
            "notes": list(self.notes),
            "points": [self._point_to_json(point) for point in self.points],
            "stops_paying": self._scaling_limit_to_json(),
            "answer": self.answer,
        }

    def _point_to_json(self, point: SweepPoint) -> dict[str, Any]:
        row = self._build_row(point)
        values = {key: row[key] for key in row if key not in point.settings}
        metrics = point.measures
        breakdown = asdict(metrics.breakdown) if metrics else None
        return {"set": dict(point.settings), **values, "breakdown": breakdown}

    def _scaling_limit_to_json(self) -> dict[str, Any] | None:
        limit = self.stop
        if limit is None:
            return None
        return {
            "devices": limit.before.devices,
            "set": dict(limit.before.settings),
            "next_devices": limit.after.devices,
            "gain": limit.gain,
            "gain_per_doubling": limit.gain_per_doubling,
            "part": limit.bottleneck,
            "device_seconds_per_sample": [limit.cost_before, limit.cost_after],
            "share_of_loss": limit.loss_fraction,
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot the scaling curves, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.scaling.scaling_plot import draw_scaling  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        return render_figure(lambda: draw_scaling(self), path)

    @override
    def __repr__(self) -> str:
        return f"<Scaling: {self.title}, {len(self.points)} points>"

    def _repr_html_(self) -> str:
        return _format_html(self)


def _first_feasible_metrics(points: Iterable[SweepPoint]) -> PointMetrics | None:
    """Return the first feasible point's metrics, or the first metrics if none is feasible."""
    predictions = [(point.measures, point.is_feasible) for point in points if point.measures]
    return next(
        (metrics for metrics, fits in predictions if fits),
        predictions[0][0] if predictions else None,
    )


def _non_size_settings(point: SweepPoint) -> dict[str, Any]:
    """Return the swept values of a point that do not set the device count."""
    return {k: v for k, v in point.settings.items() if k not in CLUSTER_SIZE_KEYS}
