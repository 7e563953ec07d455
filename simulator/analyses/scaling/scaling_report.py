"""Format a scaling sweep as text or HTML."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from html import escape
from math import inf
from textwrap import wrap

from rehearsal.simulator.analyses.learn_command import format_command_html, wrap_command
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
from rehearsal.simulator.analyses.scaling.exchange_columns import DASH, EXCHANGE_COLUMNS
from rehearsal.simulator.analyses.scaling.grid_tables import (
    build_difference_tables,
    build_time_table,
)
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_summary import common_device_noun
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.table import REPORT_WIDTH, Column, Table, all_are
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
    short_names,
)

_INDENT = "  "
_TABLE_WIDTH = REPORT_WIDTH - len(_INDENT)
_GRID_WIDTH = 100 - len(_INDENT)
_STEP_INTERVAL = metric_column(
    None,
    INTERVAL_HEADING,
    lambda metrics: format_interval(metrics.interval_s, format_seconds),
    priority=1,
)


def format_scaling(scaling: ScalingData, *, energy: bool) -> str:
    """Format the heading, the tables of steps and of whole runs, and the conclusion as text."""
    view = SweepView(scaling)
    differences = []
    if grid := view.grid:
        caption, table = build_time_table(grid, scaling.points, view.cite)
        step_lines = [f"{caption}:", *table.wrap(_GRID_WIDTH, len(grid.down))]
        differences = [t.wrap(_GRID_WIDTH) for t in build_difference_tables(grid, scaling.points)]
    else:
        points = sorted(scaling.points, key=_row_sort_key)
        step_lines = Table.build(_list_columns(scaling, view.cite), points, DASH).fit(_TABLE_WIDTH)
    run_lines = _build_run_table(scaling, energy=energy).wrap(_TABLE_WIDTH, len(scaling.keys))
    sections = [
        _wrap([scaling.title]) + _wrap([*scaling.notes, f"engine {scaling.engine}"], _INDENT),
        _indent(step_lines),
        _wrap(view.footnotes, _INDENT),
        *map(_indent, [*differences, run_lines]),
        _wrap(_format_conclusion(scaling, view)),
        wrap_command(scaling.learn_command),
    ]
    return "\n\n".join("\n".join(section) for section in sections if section)


def format_scaling_html(scaling: ScalingData) -> str:
    """Format the heading, the tables with all columns, and the conclusion as HTML."""
    view, points = SweepView(scaling), scaling.points
    notes = "".join(f"<br><small>{escape(note)}</small>" for note in scaling.notes)
    if grid := view.grid:
        caption, table = build_time_table(grid, points, view.cite)
        steps = table.to_html(caption, view.footnotes)
        steps += "".join(other.to_html("") for other in build_difference_tables(grid, points))
    else:
        table = Table.build(_list_columns(scaling, lambda _: ""), points, DASH)
        steps = table.to_annotated_html(map(view.explain, points))
    run_table = _build_run_table(scaling, energy=True)
    return (
        f"<p><b>{escape(scaling.title)}</b>{notes}</p>{steps}"
        + (run_table.to_html("The whole run") if run_table.grid else "")
        + f"<p>{'<br>'.join(map(escape, _format_conclusion(scaling, view)))}</p>"
        + format_command_html(scaling.learn_command)
    )


def _list_columns(scaling: ScalingData, cite: Callable[[SweepPoint], str]) -> list[PointColumn]:
    """Return the displayed columns; `cite` gives the footnote numbers that follow a status."""

    def format_status(point: SweepPoint) -> str:
        numbers = cite(point)
        return (
            "tie" if numbers and point.is_feasible else point.status.replace("_", " ")
        ) + numbers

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
        *(column for column in EXCHANGE_COLUMNS if column.heading not in names.values()),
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


def _format_conclusion(scaling: ScalingData, view: SweepView) -> list[str]:
    """Return the answer, and the points that fit only narrowly unless the runs' table says so."""
    lines = view.list_conclusions()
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


def _indent(lines: list[str]) -> list[str]:
    return [line and _INDENT + line for line in lines]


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
