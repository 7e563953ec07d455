"""Plot the scaling efficiency of several plans as a grid, with one row per plan.

Among the swept keys that do not change the device count, the last one selects the column and the
others select the line within a panel. A single such key selects the line. With `[run]`, two
further columns show the duration and the cost of each plan's run. Sweeps on one cluster size
are drawn as for a single plan.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import cycle, product
from textwrap import fill
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.baselines import Baselines
from rehearsal.simulator.analyses.plot_elements import (
    REFERENCE_LINE_STYLE,
    draw_efficiency_band,
    draw_grid,
    scale_to_spread,
    set_device_ticks,
)
from rehearsal.simulator.analyses.ratio_range import RANGE_HEADING
from rehearsal.simulator.analyses.scaling.grid_plot import draw_grids
from rehearsal.simulator.analyses.scaling.scaling_plot import draw_bars
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.scaling_summary import common_device_noun
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.plot.style import LINE_COLOURS, MUTED_COLOUR, set_figure_title
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run, short_names
from rehearsal.topologies.units import convert_to_unit, format_dollars

_SIZE_KEYS = frozenset(
    {
        "cluster.nodes",
        "cluster.devices_per_node",
        "parallelism.data",
        "batch.global",
        "cluster.sites.nodes",
    }
)
_MARKERS = "osD^vP"
_PANEL_WIDTH, _PANEL_HEIGHT = 2.35, 2.1  # inches
_TITLE_CHARS_PER_INCH = 9.0
_LEGEND_ENTRY_WIDTH = 1.7  # inches
_MAX_EFFICIENCY_PERCENT = 112.0
_RUN_PANELS = {"duration_s": "duration [days]", "cost_usd": "cost"}
_RUN_LABEL_WIDTH = 1.0  # inches
_LINE_STYLES = ("solid", "dashed", "dotted", "dashdot")
_Selection = tuple[tuple[str, Any], ...]


def draw_scaling_study(study: Iterable[Scaling]) -> Figure:
    """Plot scaling efficiency against the device count, with one row of panels per plan."""
    scalings = [scaling for scaling in study if scaling.points]
    swept_keys = scalings[0].keys if scalings else ()
    if scalings and _SIZE_KEYS.isdisjoint(swept_keys):
        has_grids = all(SweepView(scaling).grid for scaling in scalings)
        return draw_grids(scalings) if has_grids else draw_bars(scalings)
    non_size_keys = [key for key in swept_keys if key not in _SIZE_KEYS]
    device_noun = common_device_noun([point for scaling in scalings for point in scaling.points])
    num_line_keys = len(non_size_keys) - (len(non_size_keys) > 1)
    line_settings = _value_combinations(scalings, non_size_keys[:num_line_keys])
    column_settings = _value_combinations(scalings, non_size_keys[num_line_keys:])
    has_runs = any(get_run(point) for scaling in scalings for point in scaling.points)
    num_panels = len(column_settings) + len(_RUN_PANELS) * has_runs
    figure = Figure(
        figsize=(
            1.2 + _PANEL_WIDTH * max(num_panels, 2) + _RUN_LABEL_WIDTH * has_runs,
            0.9 + _PANEL_HEIGHT * max(1, len(scalings)),
        ),
        layout="constrained",
    )
    panels = figure.subplots(max(1, len(scalings)), num_panels, sharex=True, squeeze=False)
    for row, scaling in enumerate(scalings):
        for column, panel_settings in enumerate(column_settings):
            axes = panels[row][column]
            _draw_panel(axes, scaling, panel_settings, line_settings)
            axes.tick_params(labelleft=column == 0)
            if row == 0:
                axes.set_title(_format_values(panel_settings) or "efficiency" * has_runs)
        for axes, name in zip(panels[row][len(column_settings) :], _RUN_PANELS, strict=False):
            _draw_run_panel(axes, scaling, name, column_settings, line_settings)
            if row == 0:
                axes.set_title(_RUN_PANELS[name] + _format_line_styles(column_settings))
        panels[row][0].set_ylabel(_truncate(plan_name(scaling.plan)))
    for axes in panels[-1]:
        axes.set_xlabel(f"{device_noun}s")
    scaling_kind = "Weak scaling" if any(scaling.is_weak for scaling in scalings) else "Scaling"
    width = figure.get_figwidth()
    text = f"{scaling_kind} efficiency: samples/s per {device_noun}, relative to the smallest size"
    text += f", with its {RANGE_HEADING}"
    set_figure_title(figure, fill(text, int(_TITLE_CHARS_PER_INCH * width)), x=0.008)
    if non_size_keys:
        title = ", ".join(short_names(tuple(non_size_keys[:num_line_keys])).values())
        handles, labels = panels[0][0].get_legend_handles_labels()
        num_columns = max(1, int(width / _LEGEND_ENTRY_WIDTH))
        figure.legend(handles, labels, loc="outside lower left", ncols=num_columns, title=title)
    return figure


def _value_combinations(scalings: list[Scaling], keys: list[str]) -> list[_Selection]:
    """Return every combination of the values of `keys`, in sweep order."""
    points = [point for scaling in scalings for point in scaling.points]
    values = [dict.fromkeys(point.settings[key] for point in points) for key in keys]
    return [tuple(zip(keys, combination, strict=True)) for combination in product(*values)]


def _select_points(scaling: Scaling, selection: _Selection) -> list[SweepPoint]:
    """Return the feasible points that have the selected values."""
    return [
        point
        for point in scaling.points
        if point.is_feasible and all(point.settings[key] == value for key, value in selection)
    ]


def _draw_panel(
    axes: Axes, scaling: Scaling, panel_settings: _Selection, lines: list[_Selection]
) -> None:
    """Draw one panel's scaling efficiency lines; later lines are thinner and on top."""
    axes.axhline(100, **REFERENCE_LINE_STYLE)
    device_counts: set[int] = set()
    baselines = Baselines(scaling.points)
    for index, line in enumerate(lines):
        points = _select_points(scaling, panel_settings + line)
        colour = LINE_COLOURS[index % len(LINE_COLOURS)]
        draw_efficiency_band(axes, points, baselines, colour)
        curve = sorted(
            (point.measures.devices, convert_to_unit(efficiency, "%"))
            for point in points
            if point.measures and (efficiency := baselines.compare(point)[1]) is not None
        )
        device_counts |= {num_devices for num_devices, _ in curve}
        axes.plot(
            [num_devices for num_devices, _ in curve],
            [efficiency for _, efficiency in curve],
            color=colour,
            marker=_MARKERS[index % len(_MARKERS)],
            markersize=max(2.5, 8.0 - 1.2 * index),
            linewidth=max(0.8, 4.0 - 0.7 * index),
            label=_format_values(line),
        )
    set_device_ticks(axes, sorted(device_counts))
    highest = max(baselines.compare(point)[1] or 0.0 for point in scaling.points)
    axes.set_ylim(0, _MAX_EFFICIENCY_PERCENT * max(highest, 1))
    axes.yaxis.set_major_formatter("{x:.0f}%")


def _draw_run_panel(
    axes: Axes, scaling: Scaling, name: str, columns: list[_Selection], lines: list[_Selection]
) -> None:
    """Draw a field of `RunFigures`; colours are as in the efficiency panels."""
    for (index, line), (column_index, column) in product(enumerate(lines), enumerate(columns)):
        curve = sorted(
            (point.devices or 0, value)
            for point in _select_points(scaling, column + line)
            if (value := getattr(get_run(point), name, None)) is not None
        )
        axes.plot(
            [num_devices for num_devices, _ in curve],
            [value if name == "cost_usd" else convert_to_unit(value, "d") for _, value in curve],
            color=LINE_COLOURS[index % len(LINE_COLOURS)],
            marker=_MARKERS[index % len(_MARKERS)],
            markersize=4,
            linestyle=_LINE_STYLES[column_index % len(_LINE_STYLES)],
        )
    if not any(line.get_xydata().size for line in axes.lines):  # type: ignore[union-attr]
        reason = "no price" if any(map(get_run, scaling.points)) else "no [run]"
        axes.text(0.5, 0.5, reason, ha="center", color=MUTED_COLOUR, transform=axes.transAxes)
        axes.set_yticks([])
        return
    scale_to_spread(axes.yaxis, format_dollars if name == "cost_usd" else "{:,g}".format)
    draw_grid(axes)


def _format_line_styles(columns: list[_Selection]) -> str:
    """Name the line style that stands for each column of efficiency panels."""
    styles = zip(columns, cycle(_LINE_STYLES)) if len(columns) > 1 else ()
    return "".join(f"\n{style}: {_format_values(column)}" for column, style in styles)


def _format_values(selection: _Selection) -> str:
    return ", ".join(str(value) for _, value in selection)


def _truncate(name: str, max_length: int = 26) -> str:
    """Shorten a title to fit along the side of a panel."""
    return name if len(name) <= max_length else f"{name[: max_length - 1]}…"
