"""Plot named rows as bars with their 90 % intervals and budgets, against the limits."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, isfinite
from textwrap import fill
from typing import Any, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.legend_handler import HandlerLine2D
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from rehearsal.simulator.analyses.plot_elements import find_bar_limit
from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_BUDGET,
    DURATION,
    DURATION_BUDGET,
    INTERVAL_HEADING,
    format_interval,
)
from rehearsal.simulator.analyses.scaling.quantities import Quantity
from rehearsal.simulator.analyses.scaling.thresholds.conditions import Limit
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    LINE_COLOURS,
    MUTED_COLOUR,
    TEXT_COLOUR,
    fit_width,
    is_for_phone,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio

# These sizes are in inches.
_WIDTH = 8.6
_ROW_HEIGHT = 0.46
_LINE_HEIGHT = 0.16
_PANEL_MARGIN = 0.6  # for its heading and the labels of its limits

_MAX_NAME_LENGTH = 26  # characters in a line beside the bars
_MAX_PHONE_LINE_LENGTH = 50
_MAX_PANELS_IN_ROW = 3
_BAR_HEIGHT = 0.2  # inches
# These are relative to the end of the longest bar or interval.
_MAX_NEAR_LIMIT: Ratio = 1.6  # a more distant limit would squeeze the bars
_FAR_LIMIT_GAP: Ratio = 0.3
_RIGHT_MARGIN: Ratio = 1.06

_BUDGETS = {DURATION.key: DURATION_BUDGET, COST.key: COST_BUDGET}
_BEST_STYLE: dict[str, Any] = {"facecolor": "#5b93cf"}
_OTHER_STYLE: dict[str, Any] = {"facecolor": "#c5d7eb"}
_EXCLUDED_STYLE: dict[str, Any] = {"facecolor": "none", "edgecolor": "#b4b9c2", "hatch": "////"}
_INTERVAL_STYLE: dict[str, Any] = {"color": TEXT_COLOUR, "linewidth": 1, "marker": "|"}
_BUDGET_STYLE: dict[str, Any] = {
    "color": LINE_COLOURS[1],
    "markeredgecolor": TEXT_COLOUR,
    "markeredgewidth": 0.6,
    "marker": "D",
    "markersize": 5,
    "linestyle": "none",
}
_LIMIT_STYLE: dict[str, Any] = {"color": ALERT_COLOUR, "linestyle": "--", "linewidth": 1.2}
_TEXT_BOX = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}  # hides lines behind the text


class RangeRow(NamedTuple):
    """One offer, cluster or plan.

    Fields:
        point: None if it has no layout.
        flaw: Why it cannot win, such as `over days` or `OOM`. Empty if it can.
    """

    name: str
    point: SweepPoint | None
    flaw: str = ""
    is_best: bool = False


def draw_ranges(
    title: str, rows: Sequence[RangeRow], quantities: Sequence[Quantity], limits: Sequence[Limit]
) -> Figure:
    """Draw a panel for each quantity that some row has, and for each other one with a limit."""
    known = [q for q in quantities if any(_get_value(q, row) for row in rows)] or [quantities[0]]
    panels: list[Quantity] = []
    for quantity in (*known, *(limit.quantity for limit in limits)):
        if not any(_shows(panel, quantity) for panel in panels):
            panels.append(quantity)
    names = [*map(_format_name, rows)]
    num_lines = 1 + max((name.count("\n") for name in names), default=0)
    row_height = max(_ROW_HEIGHT, _LINE_HEIGHT * (num_lines + 0.5))
    num_columns = len(panels) if len(panels) <= _MAX_PANELS_IN_ROW else 2
    if is_for_phone():
        row_height = _ROW_HEIGHT + _LINE_HEIGHT * num_lines
        num_columns = 1
    num_panel_rows = ceil(len(panels) / num_columns)
    height = 0.55 + num_panel_rows * (_PANEL_MARGIN + row_height * len(rows))
    figure = Figure(figsize=(fit_width(_WIDTH), height), layout="constrained")
    for index, quantity in enumerate(panels):
        axes = figure.add_subplot(num_panel_rows, num_columns, index + 1)
        own_limits = [limit for limit in limits if _shows(quantity, limit.quantity)]
        _draw_panel(axes, rows, quantity, own_limits, _BAR_HEIGHT / row_height)
        if index % num_columns == 0:
            _write_names(axes, rows, names, _BAR_HEIGHT / row_height)
    _add_legend(figure, rows, panels)
    set_figure_title(figure, title)
    return figure


def _shows(panel: Quantity, quantity: Quantity) -> bool:
    """Return whether a quantity is that of a panel, or its budget."""
    return quantity.name == panel.name or quantity.column is _BUDGETS.get(panel.column.key)


def _format_name(row: RangeRow) -> str:
    remark = "best" if row.is_best else row.flaw
    if is_for_phone():
        return fill(f"{row.name} ({remark})" if remark else row.name, _MAX_PHONE_LINE_LENGTH)
    name = fill(row.name, _MAX_NAME_LENGTH, break_on_hyphens=False)
    return f"{name}\n{fill(f'({remark})', _MAX_NAME_LENGTH)}" if remark else name


def _write_names(axes: Axes, rows: Sequence[RangeRow], names: Sequence[str], bar: float) -> None:
    """Write each name beside its bar or, on a phone, above its figures."""
    if is_for_phone():
        texts = [
            _write_above(axes, name, index - bar / 2, offset=15) for index, name in enumerate(names)
        ]
    else:
        axes.set_yticks([index - bar / 3 for index in range(len(rows))], names)
        texts = [*axes.get_yticklabels()]
    for text, row in zip(texts, rows, strict=True):
        text.set_fontweight("bold" if row.is_best else "normal")
        text.set_color(ALERT_COLOUR if row.flaw else TEXT_COLOUR)


def _write_above(axes: Axes, text: str, top: float, offset: float = 2.5) -> Any:
    """Write a text `offset` points above the start of a bar."""
    position: dict[str, Any] = {
        "xytext": (3, offset),
        "textcoords": "offset points",
        "va": "bottom",
    }
    return axes.annotate(text, (0, top), bbox=_TEXT_BOX, in_layout=False, **position)


def _get_value(quantity: Quantity, row: RangeRow) -> float | None:
    return quantity.column.get(row.point) if row.point and row.point.measures else None


def _get_interval(quantity: Quantity, row: RangeRow) -> Sequence[float]:
    ends = quantity.get_interval(row.point) if _get_value(quantity, row) else None
    return ends if ends and ends[0] < ends[1] else ()


def _draw_panel(
    axes: Axes, rows: Sequence[RangeRow], quantity: Quantity, limits: Sequence[Limit], bar: float
) -> None:
    """Draw one quantity of all rows; `bar` is a bar's share of the height of its row."""
    extents = (
        max(filter(isfinite, [_get_value(quantity, row) or 0.0, *_get_interval(quantity, row)]))
        for row in rows
    )
    end = find_bar_limit(extents) or max((limit.value for limit in limits), default=1.0)
    scale = _Scale(end, _place_limits(limits, end), bar)
    for index, row in enumerate(rows):
        _draw_row(axes, index, row, quantity, scale)
    _draw_limits(axes, limits, quantity, scale)
    axes.set_xticks([])
    axes.set_yticks([])
    axes.set_xlim(0, _RIGHT_MARGIN * scale.right)
    axes.set_ylim(len(rows) - 1 + 0.8 * bar, 0.55 * bar - 1)
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(bool(limits))
    axes.set_title(quantity.label, fontweight="bold")


class _Scale(NamedTuple):
    """Where a panel draws values.

    Fields:
        end: The value up to which it is linear, and at which it cuts longer bars.
        limits: The position of each limit, by its value, in ascending order.
        bar: A bar's share of the height of its row.
    """

    end: float
    limits: Mapping[float, float]
    bar: float

    @property
    def right(self) -> float:
        """The position of the last bar's end or limit."""
        return max([self.end, *self.limits.values()])

    def place(self, value: float) -> float:
        """Return the position of a value. A cut bar still crosses the limits that it exceeds."""
        if value <= self.end:
            return value
        crossed = (_RIGHT_MARGIN * x for limit, x in self.limits.items() if value > limit)
        return max([self.end, *crossed])


def _place_limits(limits: Sequence[Limit], end: float) -> dict[float, float]:
    """Return the position of each limit by its value. A distant one is drawn closer."""
    positions: dict[float, float] = {}
    for value in sorted({limit.value for limit in limits}):
        is_near = value <= _MAX_NEAR_LIMIT * end
        positions[value] = (
            value if is_near else max([end, *positions.values()]) + _FAR_LIMIT_GAP * end
        )
    return positions


def _draw_row(axes: Axes, index: int, row: RangeRow, quantity: Quantity, scale: _Scale) -> None:
    """Draw a row's bar, interval and budget, as far as the scale reaches."""
    end, _, bar = scale
    value = _get_value(quantity, row)
    if value is None:
        has_figures = row.point and row.point.measures
        text = quantity.column.format_cell(row.point) if has_figures else "no prediction"
        _write_above(axes, text, index - bar / 2).set_color(MUTED_COLOUR)
        return
    axes.barh(index, scale.place(value), bar, **_choose_style(row))
    text = quantity.column.format(value)
    if ends := _get_interval(quantity, row):
        text += f"  ({format_interval(ends, quantity.column.format)})"
        if ends[0] < end:
            axes.plot([ends[0], scale.place(ends[1])], [index, index], **_INTERVAL_STYLE)
    budget_column = _BUDGETS.get(quantity.column.key)
    budget = budget_column.get(row.point) if budget_column and row.point else None
    if budget and budget <= end:
        axes.plot(budget, index, **_BUDGET_STYLE)
    if (highest := max([value, *ends])) > end:
        axes.plot(scale.place(highest), index, marker=">", color=TEXT_COLOUR, clip_on=False)
    _write_above(axes, text, index - bar / 2).set_fontsize(8.5)


def _choose_style(row: RangeRow) -> dict[str, Any]:
    if row.flaw:
        return _EXCLUDED_STYLE
    return _BEST_STYLE if row.is_best else _OTHER_STYLE


def _draw_limits(axes: Axes, limits: Sequence[Limit], quantity: Quantity, scale: _Scale) -> None:
    """Draw a line for each limit, a distant one behind a break in the axis."""
    for line, limit in enumerate(sorted(limits, key=lambda each: each.value)):
        name = "limit" if limit.quantity.name == quantity.name else "budget limit"
        label = f"{name}: {quantity.column.format(limit.value)}"
        position = scale.limits[limit.value]
        if position != limit.value:
            label += " (not to scale)"
            _mark_break(axes, position - _FAR_LIMIT_GAP * scale.end / 2)
        axes.axvline(position, **_LIMIT_STYLE)
        axes.annotate(
            label,
            (position, 0),
            xycoords=axes.get_xaxis_transform(),
            xytext=(0, -6 - 11 * line),
            textcoords="offset points",
            ha="right" if position > scale.right / 2 else "left",
            va="top",
            color=ALERT_COLOUR,
        )


def _mark_break(axes: Axes, position: float) -> None:
    style: dict[str, Any] = {"ha": "center", "va": "center", "fontsize": 12, "bbox": _TEXT_BOX}
    axes.text(position, 0, "//", color=MUTED_COLOUR, transform=axes.get_xaxis_transform(), **style)


def _add_legend(figure: Figure, rows: Sequence[RangeRow], panels: Sequence[Quantity]) -> None:
    handles: dict[str, Any] = {}
    if any(row.is_best for row in rows):
        handles["best"] = Patch(**_BEST_STYLE)
    if any(row.flaw and _get_value(quantity, row) for row in rows for quantity in panels):
        handles["ruled out"] = Patch(**_EXCLUDED_STYLE)
    interval = Line2D([], [], **_INTERVAL_STYLE)
    if any(_get_interval(quantity, row) for row in rows for quantity in panels):
        handles[INTERVAL_HEADING] = interval
    if any(q.column.key in _BUDGETS and _get_value(q, row) for row in rows for q in panels):
        handles["budget (4 runs in 5)"] = Line2D([], [], **_BUDGET_STYLE)
    if handles:
        figure.legend(
            handles.values(),
            handles,
            loc="outside lower center",
            ncols=2 if is_for_phone() else len(handles),
            handler_map={interval: HandlerLine2D(numpoints=2)},
        )
