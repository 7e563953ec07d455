"""Plot a sweep: curves over a numeric key, bars for one key with names, a heatmap for several."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from math import ceil
from textwrap import fill
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator

from rehearsal.simulator.analyses.plot_elements import (
    add_step_legend,
    draw_grid,
    draw_labelled_bars,
    draw_step_bars,
    measure_label_height,
    wrap_bar_label,
)
from rehearsal.simulator.analyses.point_columns import INTERVAL_HEADING
from rehearsal.simulator.analyses.scaling.grid_table import build_grid_table, format_cell, list_rows
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.size_marks import (
    describe_curve_ends,
    draw_linear_scaling,
    mark_curve_end,
    mark_node_size,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit, bind_limits
from rehearsal.simulator.analyses.scaling.thresholds.labels import label_threshold
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    MAX_NAMED_CURVES,
    CurveScan,
    list_thresholds,
)
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    LINE_COLOURS,
    MUTED_COLOUR,
    TEXT_COLOUR,
    contrasting_text_colour,
    fit_width,
    is_for_phone,
    set_figure_title,
)
from rehearsal.simulator.output.table import DASH
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import RANGE_HEADING
from rehearsal.units import convert_to_unit

# These sizes are in inches.
_PANEL_WIDTH = 2.7
_PANEL_HEIGHT = 2.4
_KINDS_PANEL_HEIGHT = 3.2
_SIDE_LEGEND_WIDTH = 1.6
_LEGEND_MARK_WIDTH = 0.65
_MIN_WIDTH = 7.0
_ROW_HEIGHT = 0.34
_CHAR_WIDTH = 0.075

_MAX_PANEL_COLUMNS = 5
_MAX_BANDS = 2
_MAX_BAR_LABEL_LENGTH = 40  # characters in a line
_MAX_LEGEND_LENGTH = 24  # characters in a line of a legend beside the panels
_MAX_LINEAR_RATIO = 5  # of the values that a linear axis still shows well
_MIN_COLOUR_RATIO = 3  # of the ends of the colour scale, so that near ties look alike
_OOM_STYLE: dict[str, Any] = {"linestyle": "none", "markerfacecolor": "white"}


def draw_sweep(
    title: str,
    grid: SweepGrid,
    quantities: Sequence[Quantity],
    limits: Sequence[Limit],
    scans: Sequence[CurveScan],
) -> Figure:
    """Plot the first quantity of a sweep, and mark its limits and thresholds on curves.

    Further quantities get curves beside it, if no key needs the panels.
    """
    figure = Figure(figsize=(fit_width(_MIN_WIDTH), 1.0), layout="constrained")
    axis = grid.numeric_axis
    quantity = quantities[0]
    if all(quantity.column.get(point) is None for point in grid.points.values()):
        figure.set_layout_engine("none")
        figure.text(0.012, 0.2, f"No point has a known {quantity.name}.", color=ALERT_COLOUR)
    elif axis and (scans or any(_has_curve(grid, axis, k, quantity) for k in grid.points)):
        _draw_curves(figure, grid, quantities, limits, scans)
    elif len(grid.axes) > 1:
        _draw_heatmap(figure, grid, quantity)
    else:
        _draw_bars(figure, grid, quantity)
    set_figure_title(figure, title)
    return figure


def _has_curve(grid: SweepGrid, axis: SweepAxis, position: Position, quantity: Quantity) -> bool:
    return (
        sum(quantity.get(each) is not None for each in grid.get_line(axis, position).values()) > 1
    )


def _draw_curves(
    figure: Figure,
    grid: SweepGrid,
    quantities: Sequence[Quantity],
    limits: Sequence[Limit],
    scans: Sequence[CurveScan],
) -> None:
    """Draw a curve for each value of the last other key, in a panel for each of the rest."""
    x_axis = grid.numeric_axis
    assert x_axis
    others = [axis for axis in grid.axes if axis is not x_axis]
    # The kinds of parallelism are compared within a panel, wherever the user has put their key.
    kinds = grid.layout_axis if x_axis.is_size else None
    others.sort(key=lambda axis: axis is kinds)
    panel_axes = others[:-1]
    curve_axes = others[-1:]
    labels = [*curve_axes[0].phrases.values()] if curve_axes else [""]

    # Panels show either several quantities, or one quantity for several values of other keys.
    # Only in the second case do they share a y axis.
    if panel_axes:
        quantities = quantities[:1]
    panels = [
        (_convert_for_axis(quantity, grid.points.values()), positions)
        for quantity in quantities
        for positions in grid.group(panel_axes).values()
    ]
    num_columns = len(panel_axes[-1].phrases) if panel_axes else len(panels)
    if num_columns > _MAX_PANEL_COLUMNS:
        num_columns = _MAX_PANEL_COLUMNS - 1
    while num_columns > 1 and not _has_room(num_columns):
        num_columns = ceil(num_columns / 2)
    num_rows = ceil(len(panels) / num_columns)
    width = fit_width(max(_MIN_WIDTH, 0.9 + _PANEL_WIDTH * num_columns))
    figure.set_size_inches(
        width, 0.8 + (_KINDS_PANEL_HEIGHT if kinds else _PANEL_HEIGHT) * num_rows
    )
    subplots = figure.subplots(num_rows, num_columns, sharey=bool(panel_axes), squeeze=False).flat
    axis_width = (width - 0.9) / num_columns
    if not panel_axes:  # each panel has its own y labels
        axis_width -= 0.7

    legend: dict[str, Any] = {}
    for index, (quantity, positions) in enumerate(panels):
        axes = subplots[index]
        curves = {grid.describe(position, curve_axes): position for position in positions}
        for label, position in curves.items():
            style = _get_line_style(labels.index(label), len(labels))
            line = grid.get_line(x_axis, position)
            points = {x_axis.numbers[key]: point for key, point in line.items()}
            if any(quantity.column.get(point) is not None for point in points.values()):
                legend[label] = Line2D([], [], **style)
            legend |= _draw_curve(axes, points, quantity, style, len(labels) <= _MAX_BANDS)
            legend |= _mark_thresholds(axes, x_axis, scans, position, style | {"label": label})
            if kinds:
                legend |= mark_curve_end(axes, x_axis, line, quantity, style["color"])
        legend |= _draw_references(axes, grid, positions, quantity, limits)
        title = grid.describe(positions[0], panel_axes)
        axes.set_title(fill(title, int(_PANEL_WIDTH / _CHAR_WIDTH) - 3))
        _format_x_axis(axes, x_axis, axis_width)
        if not (panel_axes and index % num_columns):
            axes.set_ylabel(quantity.label)

    # The y axes depend on the data of all panels that share them, so they are formatted last.
    panels_with_y_axis = panels[:1] if panel_axes else panels
    for axes, (quantity, _) in zip(subplots, panels_with_y_axis, strict=False):
        _format_y_axis(axes, quantity)
    for axes in figure.axes[len(panels) :]:
        axes.remove()
    # The legend lists the curves first, and then the marks.
    handles = {name: legend[name] for name in (*labels, *legend) if name and name in legend}
    if kinds and not is_for_phone():
        _add_side_legend(figure, handles, describe_curve_ends(grid, x_axis, kinds))
    else:
        _add_legend(figure, handles)


def _has_room(num_columns: int) -> bool:
    width = 0.9 + _PANEL_WIDTH * num_columns
    return fit_width(width) == width


def _draw_references(
    axes: Axes,
    grid: SweepGrid,
    positions: Sequence[Position],
    quantity: Quantity,
    limits: Sequence[Limit],
) -> dict[str, Any]:
    """Draw what a panel's curves are read against; return the legend's entries."""
    x_axis = grid.numeric_axis
    assert x_axis
    legend: dict[str, Any] = {}
    # A relative limit has a value for each curve. Equal ones are drawn once.
    starts = {x_axis.move(position, ""): position for position in positions}
    lines = (grid.get_line(x_axis, position).values() for position in starts.values())
    bound = (limit for line in lines for limit in bind_limits(limits, line))
    for limit in {(limit.phrase, limit.value): limit for limit in bound}.values():
        legend |= _mark_limit(axes, limit, quantity)
    if x_axis.is_size and not limits:
        legend |= draw_linear_scaling(axes, grid, x_axis, positions, quantity)
    if not np.isfinite(axes.dataLim.y0):
        axes.text(0.5, 0.5, "no prediction", ha="center", transform=axes.transAxes)
    return legend | mark_node_size(axes, x_axis, [grid.points[each] for each in positions])


def _get_line_style(index: int, num_curves: int) -> dict[str, Any]:
    """Return a curve's style. Later curves are thinner, so that one does not hide its equal."""
    size = 1 + 0.7 * (num_curves - 1 - index) / num_curves
    return {
        "color": LINE_COLOURS[index % len(LINE_COLOURS)],
        "linestyle": ("-", "--", ":")[index // len(LINE_COLOURS) % 3],
        "marker": "os^Dv"[index % 5],
        "markersize": 4 * size,
        "linewidth": 1.2 * size**2,
    }


def _add_legend(figure: Figure, handles: dict[str, Any]) -> None:
    """Put the legend below the panels, in as few rows as fit, and make the figure taller."""
    if not handles:
        return
    room = figure.get_figwidth()
    names = [fill(name, int((room - _LEGEND_MARK_WIDTH) / _CHAR_WIDTH)) for name in handles]
    widths = [_LEGEND_MARK_WIDTH + _CHAR_WIDTH * len(name) for name in names]
    per_row = len(widths) if sum(widths) < room else max(1, int(room / max(widths)))
    num_lines = ceil(len(widths) / per_row) + sum(name.count("\n") for name in names)
    figure.set_figheight(figure.get_figheight() + 0.2 * num_lines)
    figure.legend(handles.values(), names, loc="outside lower center", ncols=per_row)


def _add_side_legend(figure: Figure, handles: dict[str, Any], notes: Sequence[str]) -> None:
    """Put the legend beside the panels, which leaves the room below them to some notes."""
    figure.set_figwidth(figure.get_figwidth() + _SIDE_LEGEND_WIDTH)
    names = [fill(name, _MAX_LEGEND_LENGTH) for name in handles]
    figure.legend(handles.values(), names, loc="outside right center")
    if notes:
        length = int(figure.get_figwidth() / _CHAR_WIDTH)
        text = "\n".join(fill(note, length, subsequent_indent="  ") for note in notes)
        figure.set_figheight(figure.get_figheight() + 0.16 * (1 + text.count("\n")))
        figure.supxlabel(text, x=0.012, ha="left", fontsize=8.5, color=TEXT_COLOUR)


def _draw_curve(
    axes: Axes, points: dict[float, Any], quantity: Quantity, style: dict[str, Any], has_band: bool
) -> dict[str, Any]:
    """Draw the points that can run as a line; return the legend's entries for the rest."""
    values = {x: y for x, point in points.items() if (y := quantity.get(point)) is not None}
    axes.plot([*values], [*values.values()], **style)
    legend: dict[str, Any] = {}

    # The band shows the uncertainty, and needs at least two points to have an area.
    bounds = {x: ends for x in values if has_band and (ends := quantity.get_interval(points[x]))}
    if len(bounds) > 1:
        low, high = zip(*bounds.values(), strict=True)
        axes.fill_between([*bounds], low, high, color=style["color"], alpha=0.13, linewidth=0)
        is_ratio = quantity.name.startswith(("efficiency", "speedup"))
        legend[RANGE_HEADING if is_ratio else INTERVAL_HEADING] = Patch(
            color=MUTED_COLOUR, alpha=0.3
        )

    # An OOM point still has a predicted value, which is marked but not joined to the line.
    for x, point in points.items():
        if point.status == "out_of_memory" and (y := quantity.column.get(point)) is not None:
            axes.plot(x, y, **style | _OOM_STYLE)
            legend["OOM"] = Line2D([], [], color=MUTED_COLOUR, marker="o", **_OOM_STYLE)
    return legend


def _mark_thresholds(
    axes: Axes,
    axis: SweepAxis,
    scans: Sequence[CurveScan],
    position: Position,
    curve: dict[str, Any],
) -> dict[str, Any]:
    """Draw a vertical line at each threshold of one curve; the legend names them if few."""
    legend = {}
    own = (each for each in scans if axis.move(each.position, "") == axis.move(position, ""))
    for index, threshold in enumerate(list_thresholds(own)):
        style: dict[str, Any] = {"linestyle": "-." if index else ":", "linewidth": 1.5}
        line = axes.axvline(threshold.value, color=curve["color"], **style)
        if len(list_thresholds(scans)) > MAX_NAMED_CURVES:
            legend["threshold"] = Line2D([], [], color=MUTED_COLOUR, **style)
        else:
            legend[label_threshold(axis, threshold, curve["label"])] = line
    return legend


def _mark_limit(axes: Axes, limit: Limit, shown: Quantity) -> dict[str, Any]:
    """Draw a horizontal line at a limit, if the panel shows its quantity."""
    name, _, unit = shown.name.removesuffix("]").partition(" [")
    if name != limit.quantity.name:
        return {}
    value = convert_to_unit(limit.value, unit) if unit else limit.value
    return {limit.phrase: axes.axhline(value, color=ALERT_COLOUR, linestyle="--", linewidth=1)}


def _format_x_axis(axes: Axes, axis: SweepAxis, width: float) -> None:
    """Put ticks at the swept values, as far as their labels have room in `width` inches."""
    labels = [*axis.phrases]
    x = np.array([axis.numbers[label] for label in labels], dtype=float)
    is_log = x[0] > 0 and (axis.is_size or x[-1] >= 4 * x[0])
    scaled = np.log(x) if is_log else x

    # Going from left to right, a label is shown if it clears the previous one. The last label
    # replaces its predecessor if necessary, so that the axis shows the end of the range.
    places = 0.85 * width * (scaled - scaled[0]) / (scaled[-1] - scaled[0])
    shown = [0]
    for index in range(1, len(labels)):
        room = _CHAR_WIDTH * (1.5 + (len(labels[index]) + len(labels[shown[-1]])) / 2)
        if places[index] - places[shown[-1]] >= room:
            shown.append(index)
        elif index == len(labels) - 1 and shown[-1]:
            shown[-1] = index

    axes.set_xscale("log" if is_log else "linear")
    limits = scaled[[0, -1]] + 0.06 * (scaled[-1] - scaled[0]) * np.array([-1, 1])
    left, right = np.exp(limits) if is_log else limits
    axes.set_xlim(left, right)
    axes.set_xticks(x[shown], [labels[index] for index in shown])
    axes.set_xticks([], minor=True)
    axes.set_xlabel(axis.name)
    draw_grid(axes)


def _format_y_axis(axes: Axes, quantity: Quantity) -> None:
    """Make the axis logarithmic if the values of its panels are far apart, else start it at 0."""
    siblings = axes.get_shared_y_axes().get_siblings(axes)
    ends = [y for each in siblings for y in each.dataLim.intervaly if np.isfinite(y)]
    low, high = min(ends), max(ends)
    if high > _MAX_LINEAR_RATIO * low > 0 and not quantity.name.endswith("[%]"):
        axes.set(yscale="log", ylim=(low / 1.5, high * 1.5))
        axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 1000 * low else (1,)))
        axes.set_yticks([], minor=True)
    elif high > 0:
        axes.set_ylim(0, 1.12 * high)
    axes.yaxis.set_major_formatter(lambda value, _: quantity.column.format(value))


def _convert_for_axis(quantity: Quantity, points: Iterable[Any]) -> Quantity:
    """Return the quantity in the unit of its largest cell, so that ticks are round numbers."""
    cell = quantity.column.format(max(filter(None, map(quantity.column.get, points)), default=0))
    tick_pattern = "${:,.10g}" if cell.startswith("$") else "{:,.10g}"
    format_tick = tick_pattern.format
    unit = re.sub(r"^[\d.,]+ ?", "", cell)
    if not unit or cell.startswith("$"):
        return quantity._replace(column=replace(quantity.column, format=format_tick))

    def convert(value: float | None) -> float | None:
        return value and convert_to_unit(value, unit)

    column = replace(
        quantity.column,
        get=lambda point: convert(quantity.column.get(point)),
        format=format_tick,
    )
    return quantity._replace(
        name=f"{quantity.name} [{unit}]",
        column=column,
        get_interval=lambda point: [*map(convert, quantity.get_interval(point) or ())],
    )


def _draw_bars(figure: Figure, grid: SweepGrid, quantity: Quantity) -> None:
    """Draw a bar for each point, the best on top; a step's bar shows its components."""
    known = {k: p for k, p in grid.points.items() if quantity.column.get(p) is not None}
    order = sorted(known, key=lambda k: (not known[k].is_feasible, quantity.rank(known[k])))
    points = [known[each] for each in order]
    labels = [wrap_bar_label(grid.describe(k), _MAX_BAR_LABEL_LENGTH) for k in order]
    width = _MIN_WIDTH + _CHAR_WIDTH * min(_MAX_BAR_LABEL_LENGTH, max(map(len, labels)))
    row_height = max(_ROW_HEIGHT, *map(measure_label_height, labels))
    figure.set_size_inches(fit_width(width), 1.4 + row_height * len(points))
    axes = figure.subplots()
    if isinstance(points[0], SweepPoint) and quantity.name in {"step time", "duration"}:
        steps = [point.measures.step_time_s for point in points if point.is_feasible]
        if steps == sorted(steps):  # otherwise the steps do not explain the durations
            draw_step_bars(axes, points, labels)
            add_step_legend(figure, [point.measures for point in points], num_columns=3)
            return
    colours = [LINE_COLOURS[0] if point.is_feasible else MUTED_COLOUR for point in points]
    values = [*map(quantity.column.get, points)]
    texts = (quantity.column.format_cell(p) + ("" if p.is_feasible else " (OOM)") for p in points)
    draw_labelled_bars(axes, range(len(points)), values, texts, height=0.7, color=colours)
    axes.set_yticks(range(len(labels)), labels)
    axes.set(xmargin=0.5 if is_for_phone() else 0.2, ylim=(len(labels) - 0.5, -0.5))


def _draw_heatmap(figure: Figure, grid: SweepGrid, quantity: Quantity) -> None:
    """Draw the table; darker cells are worse, on a log scale."""
    *down, across = build_grid_table(grid, quantity)[1]
    rows = list_rows(grid, down)
    values = [value for value in map(quantity.get, grid.points.values()) if value] or [1.0]
    best = min(values) if quantity.best == "lowest" else max(values)
    # The colour scale has a minimum span, so that small differences do not look large.
    span = max(quantity.measure_spread(grid.points.values()), np.log(_MIN_COLOUR_RATIO))
    axes = figure.subplots()

    # Each cell is a bar slightly smaller than its slot. One without a value stays grey.
    for row, position in enumerate(rows.values()):
        line = grid.get_line(across, position)
        for column, point in enumerate(map(line.get, across.phrases)):
            colour = "whitesmoke"
            text_colour = ALERT_COLOUR
            if value := quantity.get(point):
                colour = to_hex(colormaps["Blues"](0.1 + 0.9 * abs(np.log(value / best)) / span))
                text_colour = contrasting_text_colour(colour)
            axes.bar(column, 0.94, 0.98, row - 0.47, color=colour)
            text = format_cell(quantity, point)
            axes.text(column, row, text, color=text_colour, ha="center", va="center")

    # The labels are placed as in a table, and the figure is sized to fit their text.
    names = [
        ", ".join(a.phrases[label] for a, label in zip(down, labels, strict=True) if label != DASH)
        for labels in rows
    ]
    headings = [fill(phrase, 20) for phrase in across.phrases.values()]
    if is_for_phone():
        names = [wrap_bar_label(name, len(name)) for name in names]
        headings = [fill(phrase, 10) for phrase in across.phrases.values()]
    axes.set_yticks(range(len(names)), names)
    axes.set_xticks(range(len(headings)), headings)
    axes.set(xlim=(-0.5, len(headings) - 0.5), ylim=(len(names) - 0.5, -0.5), frame_on=False)
    axes.tick_params(length=0, labeltop=True, labelbottom=False)
    padding = 1 if is_for_phone() else 4  # characters
    cell_width = _CHAR_WIDTH * (padding + max(10, _measure_longest_line(headings)))
    width = 0.4 + _CHAR_WIDTH * _measure_longest_line(names) + cell_width * len(headings)
    row_height = max(_ROW_HEIGHT, *map(measure_label_height, names))
    figure.set_size_inches(max(fit_width(_MIN_WIDTH), width), 1.0 + row_height * len(names))


def _measure_longest_line(texts: Iterable[str]) -> int:
    return max((len(line) for text in texts for line in text.splitlines()), default=0)
