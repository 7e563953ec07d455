"""Axes, labels and step time bars that the plots of the analyses share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any

from matplotlib.axes import Axes
from matplotlib.axis import Axis, XAxis
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator, NullLocator

from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    MUTED_COLOUR,
    TEXT_COLOUR,
    extract_unit,
)
from rehearsal.simulator.output.reporting.labels import MIN_VISIBLE_FRACTION
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.output.reporting.text_layout import wrap_paragraphs
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, short_names
from rehearsal.topologies.units import Ratio, convert_to_unit

REFERENCE_LINE_STYLE: dict[str, Any] = {
    "color": MUTED_COLOUR,
    "linestyle": (0, (4, 3)),
    "linewidth": 1,
}
BAND_STYLE: dict[str, Any] = {"alpha": 0.13, "linewidth": 0}

_MIN_NAMED_SHARE: Ratio = 0.003  # of a bar; about a pixel
_OUTLIER_RATIO: Ratio = 3  # to the next smaller value
_CUT_BAR_RATIO: Ratio = 1.3  # of the length of a cut bar to that of the longest whole one
_MAX_LINEAR_RATIO: Ratio = 5  # of the values that a linear axis still shows well
_CAPTION_CHARS_PER_INCH = 14
_CAPTION_LINE_HEIGHT = 0.16  # inches


def draw_grid(axes: Axes) -> None:
    """Draw faint grid lines."""
    axes.grid(visible=True, color=MUTED_COLOUR, alpha=0.25, linewidth=0.6)


def set_device_ticks(axes: Axes, device_counts: Sequence[int]) -> None:
    """Make the x axis logarithmic, with ticks and grid lines only at `device_counts`."""
    axes.set_xscale("log", base=2)
    axes.set_xticks(device_counts, [f"{count:,}" for count in device_counts])
    axes.set_xticks([], minor=True)
    draw_grid(axes)
    axes.set_axisbelow(True)


def label_by_values(settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Label rows by the swept values that vary; only those that are not names follow their key.

    >>> label_by_values([{"link": "roce-100", "nodes": 2}, {"link": "roce-400", "nodes": 4}])
    ['roce-100, nodes 2', 'roce-400, nodes 4']
    """
    names = short_names(tuple(settings[0]) if settings else ())
    keys = [key for key in names if any(row[key] != settings[0][key] for row in settings)]
    return [
        ", ".join(
            row[key] if isinstance(row[key], str) else f"{names[key]} {row[key]}"
            for key in keys or names
        )
        for row in settings
    ]


def scale_to_spread(
    axis: Axis, format_tick: Callable[[float], str], *, shows_zero: bool = True
) -> None:
    """Make an axis logarithmic if its data are far apart, and otherwise linear."""
    axes, name = axis.axes, "x" if isinstance(axis, XAxis) else "y"
    low, high = axis.get_data_interval()
    if low > 0 and high > _MAX_LINEAR_RATIO * low:
        axes.set(**{f"{name}scale": "log", f"{name}lim": (low / 1.5, high * 1.5)})
        axis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 1000 * low else (1,)))
        axis.set_minor_locator(NullLocator())
    elif high > 0:
        axes.set(**{f"{name}lim": (0 if shows_zero else 0.85 * low, 1.12 * high)})
    axis.set_major_formatter(lambda value, _: format_tick(value) if value else "0")


def find_bar_limit(lengths: Iterable[float]) -> float:
    """Return the length at which to cut bars, so that a few outliers do not squeeze the rest.

    >>> find_bar_limit([8, 10, 12]), find_bar_limit([8, 10, 500]), find_bar_limit([1, 500])
    (12, 13.0, 500)
    """
    ordered = sorted(filter(None, lengths))
    # At least half of the bars, and at least two, stay whole.
    for shorter, longer in pairwise(ordered[max((len(ordered) - 1) // 2, 1) :]):
        if longer > _OUTLIER_RATIO * shorter:
            return _CUT_BAR_RATIO * shorter
    return max(ordered, default=0.0)


def mark_cut(axes: Axes, row: int, end: float) -> None:
    """Draw a break near the end of a bar that is cut off."""
    for position in (0.88, 0.91):
        axes.plot(
            [position * end, (position + 0.015) * end],
            [row + 0.42, row - 0.42],
            color="white",
            linewidth=2.5,
        )


def draw_step_bars(axes: Axes, points: Sequence[SweepPoint], labels: Sequence[str]) -> None:
    """Draw the step of each predicted point as a stacked bar, the first on top."""
    rows = [point.measures for point in points if point.measures]
    limit = find_bar_limit(metrics.step_time_s for metrics in rows)
    unit = extract_unit(format_seconds(limit))
    for row, (point, metrics) in enumerate(zip(points, rows, strict=True)):
        end, max_end = 0.0, convert_to_unit(limit, unit)
        for component, (_, colour) in COMPONENT_STYLES.items():
            if metrics.share(component) >= MIN_VISIBLE_FRACTION:
                width = min(
                    convert_to_unit(getattr(metrics.breakdown, component), unit), max_end - end
                )
                axes.barh(
                    row, width, 0.7, end, color=colour, alpha=1.0 if point.is_feasible else 0.3
                )
                end += width
        if metrics.step_time_s > limit:
            mark_cut(axes, row, end)
        colour = TEXT_COLOUR if point.is_feasible else ALERT_COLOUR
        axes.text(
            end, row, f"  {_describe_bar(point, metrics)}", va="center", color=colour, fontsize=8.5
        )
    axes.set_yticks(range(len(points)), labels)
    axes.set_ylim(len(points) - 0.45, -0.55)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    has_long_text = any(metrics.run or not metrics.fits for metrics in rows)
    axes.set_xlim(0, (1.55 if has_long_text else 1.15) * convert_to_unit(limit, unit))
    is_cut = any(metrics.step_time_s > limit for metrics in rows)
    axes.set_xlabel(f"step time [{unit}]" + "; bars with a break are cut off" * is_cut)


def _describe_bar(point: SweepPoint, metrics: PointMetrics) -> str:
    time = format_seconds(metrics.step_time_s)
    if not point.is_feasible:
        return f"{time}  {point.status.replace('_', ' ')}"
    return (
        f"{time}; {DURATION.format_cell(point)}, {COST.format_cell(point)}" if metrics.run else time
    )


def add_caption(figure: Figure, paragraphs: Iterable[str]) -> None:
    """Put text below the plot, and make the figure taller by its height."""
    lines = wrap_paragraphs(paragraphs, int(_CAPTION_CHARS_PER_INCH * figure.get_figwidth()))
    figure.set_figheight(figure.get_figheight() + _CAPTION_LINE_HEIGHT * len(lines))
    figure.supxlabel("\n".join(lines), x=0.012, ha="left", fontsize=9, color=TEXT_COLOUR)


def add_step_legend(figure: Figure, rows: Sequence[PointMetrics], num_columns: int) -> None:
    """Name the components that are visible in any step's bar, below the plot."""
    handles = [
        Patch(color=colour, label=name)
        for component, (name, colour) in COMPONENT_STYLES.items()
        if any(metrics.share(component) >= _MIN_NAMED_SHARE for metrics in rows)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=num_columns, handlelength=0.9)
