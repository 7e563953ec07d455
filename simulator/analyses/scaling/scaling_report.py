"""Format a scaling sweep as text or HTML."""

from __future__ import annotations

from dataclasses import replace
from html import escape
from math import inf
from textwrap import wrap

from rehearsal.simulator.analyses.point_columns import (
    DEVICES,
    DP_SIZE,
    GLOBAL_BATCH,
    INTERVAL_HEADING,
    PointColumn,
    format_interval,
    list_run_table_columns,
    list_step_columns,
    metric_column,
)
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_summary import common_device_noun
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import REPORT_WIDTH, Column, Table, all_are
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
    short_names,
)

_DASH = "–"
_INDENT = "  "
_TABLE_WIDTH = REPORT_WIDTH - len(_INDENT)
_STEP_INTERVAL = metric_column(
    None,
    INTERVAL_HEADING,
    lambda metrics: format_interval(metrics.interval_s, format_seconds),
    priority=1,
)


def format_scaling(scaling: ScalingData, *, energy: bool) -> str:
    """Format the heading, the tables of steps and of whole runs, and the conclusion as text."""
    reasons = dict.fromkeys(reason for point in scaling.points for reason in _list_reasons(point))
    footnote_numbers = {reason: number for number, reason in enumerate(reasons, 1)}
    points = sorted(scaling.points, key=_row_sort_key)
    step_table = Table.build(_list_columns(scaling, footnote_numbers), points, _DASH)
    run_lines = _build_run_table(scaling, energy=energy).wrap(_TABLE_WIDTH, len(scaling.keys))
    sections = [
        _wrap([scaling.title]) + _wrap([*scaling.notes, f"engine {scaling.engine}"], _INDENT),
        [_INDENT + line for line in step_table.fit(_TABLE_WIDTH)],
        _wrap([f"[{number}] {reason}" for reason, number in footnote_numbers.items()], _INDENT),
        [line and _INDENT + line for line in run_lines],
        _wrap(_format_conclusion(scaling)),
    ]
    return "\n\n".join("\n".join(section) for section in sections if section)


def format_scaling_html(scaling: ScalingData) -> str:
    """Format the heading, the tables with all columns, and the conclusion as HTML."""
    notes = "".join(f"<br><small>{escape(note)}</small>" for note in scaling.notes)
    step_table = Table.build(_list_columns(scaling, {}), scaling.points, _DASH)
    run_table = _build_run_table(scaling, energy=True)
    return (
        f"<p><b>{escape(scaling.title)}</b>{notes}</p>"
        + step_table.to_annotated_html(point.reason for point in scaling.points)
        + (run_table.to_html("The whole run") if run_table.grid else "")
        + f"<p>{'<br>'.join(map(escape, _format_conclusion(scaling)))}</p>"
    )


def _list_columns(scaling: ScalingData, footnote_numbers: dict[str, int]) -> list[PointColumn]:
    """Return the displayed columns; a point's status cites those of its reasons with a number."""

    def format_status(point: SweepPoint) -> str:
        status = point.status.replace("_", " ")
        numbers = [footnote_numbers[r] for r in _list_reasons(point) if r in footnote_numbers]
        return f"{status} {numbers}" if numbers else status

    points, names = scaling.points, short_names(scaling.keys)
    columns = [_setting_column(key, name) for key, name in names.items()]
    # Show the DP size and the batch size if they vary, unless they are swept keys already.
    for column, is_swept in (
        (DP_SIZE, "data" in names.values()),
        (GLOBAL_BATCH, "batch.global" in names),
    ):
        if len(set(map(column.get, points)) - {None}) > 1 and not is_swept:
            columns.append(column)
    return [
        *columns,
        replace(DEVICES, heading=f"{common_device_noun(points)}s"),
        *list_step_columns(points),
        Column(None, "status", format_status, is_redundant=all_are("completed")),
        _STEP_INTERVAL,
    ]


def _setting_column(key: str, heading: str) -> PointColumn:
    return Column(key, heading, lambda point: point.settings[key])


def _build_run_table(scaling: ScalingData, *, energy: bool) -> Table:
    """Return the swept values and the whole run of each point that has one."""
    points = list(filter(get_run, scaling.points))
    settings = [_setting_column(key, name) for key, name in short_names(scaling.keys).items()]
    figures = list_run_table_columns(has_energy=energy)
    return Table.build(settings, points, dash="None") | Table.build(figures, points)


def _format_conclusion(scaling: ScalingData) -> list[str]:
    """Return the answer, and the points that fit only narrowly unless the runs' table says so."""
    lines = scaling.answer.split("\n")
    names = [
        format_settings(point.settings)
        for point in scaling.points
        if point.is_feasible
        and point.measures
        and point.measures.memory_verdict == "close"
        and not point.measures.run
    ]
    return [*lines, f"Close to OOM: {' | '.join(names)}."] if names else lines


def _row_sort_key(point: SweepPoint) -> tuple[float, float]:
    """Sort by device count, then by throughput, with failed points last."""
    if point.measures is None:
        return inf, 0
    return point.devices or inf, -point.measures.samples_per_s


def _list_reasons(point: SweepPoint) -> list[str]:
    return point.reason.split(" | ") if point.reason else []


def _wrap(paragraphs: list[str], indent: str = "") -> list[str]:
    return [
        line
        for paragraph in paragraphs
        for line in wrap(
            paragraph,
            REPORT_WIDTH,
            initial_indent=indent,
            subsequent_indent=indent + _INDENT,
            break_long_words=False,
            break_on_hyphens=False,
        )
    ]
