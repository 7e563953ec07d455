"""Plot the result of a scaling sweep.

If the device count varies, plot step time and efficiency against it, with one curve per combination
of the other keys. Otherwise plot one stacked bar per point, unless the points form a grid.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import NullLocator

from rehearsal.simulator.analyses.baselines import Baselines
from rehearsal.simulator.analyses.plot_elements import (
    BAND_STYLE,
    REFERENCE_LINE_STYLE,
    add_caption,
    add_step_legend,
    draw_efficiency_band,
    draw_step_bars,
    label_by_values,
    scale_to_spread,
    set_device_ticks,
)
from rehearsal.simulator.analyses.scaling.grid_plot import draw_grids
from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    MIN_SPEEDUP_PER_DOUBLING,
    fastest_per_size,
    find_scaling_limit,
)
from rehearsal.simulator.analyses.scaling.scaling_summary import (
    common_device_noun,
)
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    TEXT_COLOUR,
    extract_unit,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    SweepPoint,
    get_non_size_settings,
    get_run,
    group_by_curve_label,
)
from rehearsal.topologies.units import convert_to_unit, format_dollars, format_quantity

_MARKERS = "osD^vPX"
_MAX_DETAILED_CURVES = 4  # curves with an interval band each
_MAX_LINEAR_RATIO = 4  # ratio of step times that a linear axis still shows well
_MAX_NOTED_GOODPUT = 0.95
_MAX_BARS = 24
_MIN_TICK_SPACING = 0.1  # as a fraction of the axis
_TITLE_WIDTH = 90  # characters
_SLOWER_STYLE: dict[str, Any] = {"linestyle": "none", "markersize": 4, "alpha": 0.45}
_OOM_STYLE = _SLOWER_STYLE | {"markerfacecolor": "white", "markersize": 5, "alpha": 0.8}
_LIMIT_STYLE: dict[str, Any] = {
    "linestyle": "none",
    "marker": "o",
    "markersize": 13,
    "markerfacecolor": "none",
    "markeredgecolor": ALERT_COLOUR,
    "markeredgewidth": 1.6,
}
_Series = list[tuple[SweepPoint, PointMetrics]]


def draw_scaling(scaling: ScalingData) -> Figure:
    """Plot a sweep as curves over the device count, as a grid, or else as bars."""
    view = SweepView(scaling)
    if view.has_curves:
        return _draw_curves(scaling)
    return draw_grids([scaling]) if view.grid else draw_bars([scaling])


def _predicted_points(scaling: ScalingData) -> _Series:
    return [(point, point.measures) for point in scaling.points if point.measures]


# -- line charts -----------------------------------------------------------------------


def _draw_curves(scaling: ScalingData) -> Figure:
    curves = group_by_curve_label(scaling.points)
    is_detailed = len(curves) <= _MAX_DETAILED_CURVES
    labels = label_by_values([get_non_size_settings(points[0]) for points in curves.values()])
    layout_engine = ConstrainedLayoutEngine(w_pad=0.12, h_pad=0.08)
    height = max(4.2, 2.0 + 0.22 * len(curves))
    width = 10.5 + 0.04 * max(map(len, labels))
    num_rows = 2 if any(map(get_run, scaling.points)) else 1
    figure = Figure(figsize=(width, height + 3.0 * (num_rows - 1)), layout=layout_engine)
    time_axes, efficiency_axes, *run_axes = figure.subplots(num_rows, 2, squeeze=False).flat
    set_figure_title(figure, fill(scaling.title, _TITLE_WIDTH))
    predicted = sorted(_predicted_points(scaling), key=lambda pair: pair[1].devices)
    fastest = fastest_per_size(scaling.points) or predicted
    unit = extract_unit(format_quantity(fastest[0][1].step_time_s, "s"))
    baselines = Baselines(scaling.points)

    def step_time(point: SweepPoint) -> float:
        return convert_to_unit(point.measures.step_time_s if point.measures else 0.0, unit)

    def efficiency(point: SweepPoint) -> float:
        return convert_to_unit(baselines.compare(point)[1] or 0.0, "%")

    handles: list[Line2D | Patch] = []
    for index, (curve_label, points) in enumerate(curves.items()):
        colour = to_hex(colormaps["tab10"](index % 10))
        style: dict[str, Any] = {"color": colour, "marker": _MARKERS[index % len(_MARKERS)]}
        _draw_line(time_axes, points, step_time, style)
        _draw_line(efficiency_axes, points, efficiency, style)
        _draw_run_lines(run_axes, points, style)
        name = (labels[index] if curve_label else "predicted") + (
            "" if fastest_per_size(points) else " (cannot run)"
        )
        handles.append(Line2D([], [], markersize=4.5, label=name, **style))
        on_curve = [point for point, _ in fastest_per_size(points)]
        draw_efficiency_band(efficiency_axes, on_curve, baselines, colour)
        if is_detailed:
            _draw_prediction_interval(time_axes, fastest_per_size(points), unit, colour)
    device_counts = np.array([metrics.devices for _, metrics in fastest])
    ideal_time_ratios = (
        np.ones(len(device_counts)) if scaling.is_weak else device_counts[0] / device_counts
    )
    time_axes.plot(
        device_counts, step_time(fastest[0][0]) * ideal_time_ratios, **REFERENCE_LINE_STYLE
    )
    efficiency_axes.axhline(100, **REFERENCE_LINE_STYLE)
    times = [step_time(point) for point, _ in predicted]
    is_flat = scaling.is_weak and max(times) < _MAX_LINEAR_RATIO * min(times)
    _format_time_axis(time_axes, unit, is_linear=is_flat)
    device_noun = common_device_noun(scaling.points)
    efficiency_axes.set_ylim(0, max(110.0, 1.08 * efficiency_axes.dataLim.y1))
    efficiency_axes.yaxis.set_major_formatter("{x:.0f}%")
    efficiency_axes.set_title("efficiency, relative to each curve's first size")
    for axes in (time_axes, efficiency_axes, *run_axes):
        _format_device_axis(
            axes, sorted({metrics.devices for _, metrics in predicted}), device_noun
        )
    for axes, format_tick in zip(run_axes, ("{:,g}".format, format_dollars), strict=False):
        scale_to_spread(axes.yaxis, format_tick)
    handles += _iter_legend_handles(curves.values())
    efficiency_axes.legend(handles=handles, loc="upper left", bbox_to_anchor=(1.02, 1.0))
    add_caption(figure, SweepView(scaling).list_headlines())
    return figure


def _draw_line(
    axes: Axes,
    points: Sequence[SweepPoint],
    get_y: Callable[[SweepPoint], float],
    style: Mapping[str, Any],
) -> None:
    """Plot a line through the fastest point per GPU count; mark the rest and the scaling limit."""
    fastest = [point for point, _ in fastest_per_size(points)]
    device_counts = [point.devices or 0 for point in fastest]
    axes.plot(device_counts, [get_y(point) for point in fastest], markersize=4.5, **style)
    for point in _off_curve_points(points):
        marker_style = _SLOWER_STYLE if point.is_feasible else _OOM_STYLE
        axes.plot(point.devices or 0, get_y(point), **style, **marker_style)
    if scaling_limit := find_scaling_limit(points):
        axes.plot(scaling_limit.before.devices or 0, get_y(scaling_limit.before), **_LIMIT_STYLE)


def _draw_run_lines(
    run_axes: Sequence[Axes], points: Sequence[SweepPoint], style: Mapping[str, Any]
) -> None:
    """Plot the duration and the cost of the whole run, if there are axes for them."""
    if not run_axes:
        return
    days_axes, cost_axes = run_axes
    runs = [(row.devices, row.run) for _, row in fastest_per_size(points) if row.run]
    device_counts = [num_devices for num_devices, _ in runs]
    days = [convert_to_unit(run.duration_s or np.nan, "d") for _, run in runs]
    costs = [np.nan if run.cost_usd is None else run.cost_usd for _, run in runs]
    days_axes.plot(device_counts, days, markersize=4.5, **style)
    cost_axes.plot(device_counts, costs, markersize=4.5, **style)
    for (num_devices, run), y in zip(runs, days, strict=True):
        if run.goodput and run.goodput < _MAX_NOTED_GOODPUT:
            days_axes.annotate(
                f"goodput {run.goodput:.0%}", (num_devices, y), (4, 4), textcoords="offset points",
                fontsize=7.5, color=style["color"],
            )  # fmt: skip
    days_axes.set_title("duration of the run [days]")
    cost_axes.set_title("cost of the run")


def _off_curve_points(points: Sequence[SweepPoint]) -> list[SweepPoint]:
    """Return the sweep points that are out of memory or not the fastest at their GPU count."""
    on_curve_ids = {id(point) for point, _ in fastest_per_size(points)}
    return [point for point in points if point.measures and id(point) not in on_curve_ids]


def _draw_prediction_interval(axes: Axes, fastest: _Series, unit: str, colour: str) -> None:
    low, high = (
        [convert_to_unit(metrics.interval_s[side], unit) for _, metrics in fastest]
        for side in (0, 1)
    )
    device_counts = [metrics.devices for _, metrics in fastest]
    axes.fill_between(device_counts, low, high, color=colour, **BAND_STYLE)


def _iter_legend_handles(curves: Collection[Sequence[SweepPoint]]) -> Iterator[Line2D | Patch]:
    """Yield legend entries for the ideal line, prediction interval and special markers."""
    yield Line2D([], [], label="ideal", **REFERENCE_LINE_STYLE)
    yield Patch(color=MUTED_COLOUR, alpha=0.3, label="90 % interval or range")
    off_curve_feasibility = {
        point.is_feasible for curve in curves for point in _off_curve_points(curve)
    }
    for is_feasible, marker_style, label in (
        (True, _SLOWER_STYLE, "slower point of the same size"),
        (False, _OOM_STYLE, "out of memory"),
    ):
        if is_feasible in off_curve_feasibility:
            yield Line2D([], [], color=TEXT_COLOUR, marker="o", label=label, **marker_style)
    if any(find_scaling_limit(curve) for curve in curves):
        label = f"scaling limit: next size\ngives < {MIN_SPEEDUP_PER_DOUBLING}x per doubling"
        yield Line2D([], [], label=label, **_LIMIT_STYLE)


def _format_time_axis(axes: Axes, unit: str, *, is_linear: bool) -> None:
    if is_linear:
        axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
    else:
        axes.set_yscale("log", base=2)
        axes.yaxis.set_major_formatter("{x:,.5g}")
        axes.yaxis.set_minor_locator(NullLocator())
    axes.set_title(f"step time [{unit}]")


def _format_device_axis(axes: Axes, devices: list[int], device_noun: str) -> None:
    min_tick_ratio = (devices[-1] / devices[0]) ** _MIN_TICK_SPACING
    ticks = devices[:1]
    for num_devices in devices[1:]:
        if num_devices >= min_tick_ratio * ticks[-1]:
            ticks.append(num_devices)
    set_device_ticks(axes, ticks)
    axes.set_xlim(devices[0] / 1.12, devices[-1] * 1.12)
    axes.set_xlabel(f"{device_noun}s")


# -- bar chart -------------------------------------------------------------------------


def draw_bars(scalings: Sequence[ScalingData]) -> Figure:
    """Draw each sweep in a panel, with a stacked bar per point and the fastest on top."""
    ranked = [
        sorted(_predicted_points(scaling), key=lambda pair: -pair[1].throughput)
        for scaling in scalings
    ]
    heights = [1.1 + 0.34 * min(len(series), _MAX_BARS) for series in ranked]
    figure = Figure(figsize=(9.5, 0.6 + sum(heights)), layout="constrained")
    panels = figure.subplots(len(scalings), squeeze=False, height_ratios=heights).flat
    for axes, scaling, series in zip(panels, scalings, ranked, strict=True):
        title = scaling.title
        if len(series) > _MAX_BARS:
            title += f", fastest {_MAX_BARS} of {len(series)}"
        if len(scalings) == 1:
            set_figure_title(figure, fill(title, _TITLE_WIDTH))
        else:
            axes.set_title(fill(title, _TITLE_WIDTH), fontweight="bold")
        if points := [point for point, _ in series[:_MAX_BARS]]:
            draw_step_bars(axes, points, label_by_values([point.settings for point in points]))
        else:
            axes.set_axis_off()
            axes.text(0, 0.5, scaling.answer, va="center", color=ALERT_COLOUR)
    add_step_legend(figure, [metrics for series in ranked for _, metrics in series], num_columns=4)
    return figure
