"""Grid lines and bars that the plots of the analyses share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from textwrap import fill
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from rehearsal.simulator.analyses.point_columns import COST, DURATION
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    COMPONENT_STYLES,
    LINE_COLOURS,
    MUTED_COLOUR,
    TEXT_COLOUR,
    extract_unit,
    fit_width,
    is_for_phone,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import MIN_VISIBLE_FRACTION
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, get_run
from rehearsal.units import Ratio, Seconds, convert_to_unit

REFERENCE_LINE_STYLE: dict[str, Any] = {
    "color": MUTED_COLOUR,
    "linestyle": (0, (4, 3)),
    "linewidth": 1,
}

_MIN_NAMED_SHARE: Ratio = 0.003  # of a bar; about a pixel
_OUTLIER_RATIO: Ratio = 3  # to the next smaller value
_CUT_BAR_RATIO: Ratio = 1.3  # of the length of a cut bar to that of the longest whole one
_MAX_PHONE_LABEL_LENGTH = 19  # characters in a line
_LINE_HEIGHT = 0.16  # inches


def wrap_bar_label(label: str, width: int, indent: str = "") -> str:
    """Wrap each line of the label beside a bar at `width` characters, or at fewer for a phone."""
    width = _MAX_PHONE_LABEL_LENGTH if is_for_phone() else width
    lines = label.splitlines()
    return "\n".join(
        fill(x, width, subsequent_indent=indent, break_on_hyphens=False) for x in lines
    )


def measure_label_height(label: str) -> float:
    """Return the inches that a label's lines need."""
    return _LINE_HEIGHT * (1 + label.count("\n"))


def draw_grid(axes: Axes) -> None:
    """Draw faint grid lines."""
    axes.grid(visible=True, color=MUTED_COLOUR, alpha=0.25, linewidth=0.6)


def draw_labelled_bars(
    axes: Axes,
    positions: Iterable[float],
    values: Sequence[Any],
    texts: Iterable[str],
    **style: Any,
) -> None:
    """Draw horizontal bars, each with its text in place of an axis; a value may be None."""
    bars = axes.barh([*positions], [value or 0 for value in values], **style)
    box = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}  # hides lines behind the text
    axes.bar_label(bars, [*texts], padding=4, bbox=box)
    axes.set_xticks([])
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)


def draw_time_groups(
    title: str, labels: Sequence[str], series: Mapping[str, Sequence[Seconds | None]]
) -> Figure:
    """Plot a group of bars for each label, with one bar for each named series of times."""
    size = fit_width(9.0), 1.4 + 0.24 * len(series) * len(labels)
    figure = Figure(figsize=size, layout="constrained")
    axes = figure.subplots()
    height = 0.8 / len(series)
    for index, (name, times) in enumerate(series.items()):
        positions = (row - 0.4 + (index + 0.5) * height for row in range(len(labels)))
        texts = ("" if time is None else format_seconds(time) for time in times)
        style = {"height": height, "color": LINE_COLOURS[index], "label": name}
        draw_labelled_bars(axes, positions, times, texts, **style)
    axes.set_yticks(range(len(labels)), [wrap_bar_label(label, len(label)) for label in labels])
    axes.set(xmargin=0.35 if is_for_phone() else 0.12, ylim=(len(labels) - 0.4, -0.6))
    figure.legend(loc="outside lower center", ncols=len(series))
    set_figure_title(figure, title)
    return figure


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
    max_end = convert_to_unit(limit, unit)

    # The components are stacked up to the limit, so that one slow point does not shrink all other
    # bars. A point that cannot run is drawn faded.
    for row, (point, metrics) in enumerate(zip(points, rows, strict=True)):
        end = 0.0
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
    # The x axis leaves room for the text after the longest bar.
    has_long_text = any(map(get_run, points)) or not all(row.fits for row in rows)
    axes.set_xlim(0, (1.55 if has_long_text or is_for_phone() else 1.15) * max_end)
    if is_for_phone():  # otherwise ticks that depend on the layout may get no room in it
        axes.locator_params(axis="x", nbins=4)
    x_label = f"step time [{unit}]"
    if any(metrics.step_time_s > limit for metrics in rows):
        separator = ";\n" if is_for_phone() else "; "
        x_label += f"{separator}bars with a break are cut off"
    axes.set_xlabel(x_label)


def _describe_bar(point: SweepPoint, metrics: PointMetrics) -> str:
    time = format_seconds(metrics.step_time_s)
    if not point.is_feasible:
        separator = "\n  " if is_for_phone() else "  "
        return f"{time}{separator}{point.status.replace('_', ' ')}"
    if is_for_phone() or not get_run(point):
        return time
    return f"{time}; {DURATION.format_cell(point)}, {COST.format_cell(point)}"


def add_step_legend(figure: Figure, rows: Sequence[PointMetrics], num_columns: int) -> None:
    """Name the components that are visible in any step's bar, below the plot."""
    handles = [
        Patch(color=colour, label=name)
        for component, (name, colour) in COMPONENT_STYLES.items()
        if any(metrics.share(component) >= _MIN_NAMED_SHARE for metrics in rows)
    ]
    if is_for_phone():
        num_columns = 2
    figure.legend(handles=handles, loc="outside lower left", ncols=num_columns, handlelength=0.9)
