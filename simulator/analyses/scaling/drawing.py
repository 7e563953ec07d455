"""The picture of a scaling curve.

If the device count varies: step time and efficiency against it, with one named curve
per combination of the other keys. Otherwise: one stacked bar per point.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from textwrap import fill
from typing import TYPE_CHECKING, Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.colors import to_hex
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import FuncFormatter, NullFormatter, NullLocator

from rehearsal.simulator.analyses.scaling.answer import labelled_curves, noun_of
from rehearsal.simulator.analyses.scaling.stopping import PARTS as PART_KEYS
from rehearsal.simulator.analyses.scaling.stopping import PAYING_GAIN, sizes, stop
from rehearsal.simulator.output.plot.style import ALARM, FAINT, INK, PARTS, unit_of
from rehearsal.simulator.prediction.sweeping.points import Measures, Point, described
from rehearsal.topologies.units import Seconds, format_quantity, number_in

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling.curve import Scaling

_MARKERS = "osD^vPX"
_MAX_DETAILED = 4  # curves with an interval band and a conclusion each
_LINEAR_RANGE = 4  # ratio of step times that a linear axis still shows well
_MAX_BARS = 24
_LEAST_APART = 0.1  # of the axis, between two labels
_LEAST_SHARE = 5e-4  # of the step: what is less is not seen
_COLUMNS = 150  # of the answer, in characters
_IDEAL: dict[str, Any] = {"color": FAINT, "linestyle": (0, (4, 3)), "linewidth": 1}
_SLOWER: dict[str, Any] = {"linestyle": "none", "markersize": 4, "alpha": 0.45}
_OUT_OF_MEMORY = _SLOWER | {"markerfacecolor": "white", "markersize": 5, "alpha": 0.8}
_LIMIT: dict[str, Any] = {
    "linestyle": "none",
    "marker": "o",
    "markersize": 13,
    "markerfacecolor": "none",
    "markeredgecolor": ALARM,
    "markeredgewidth": 1.6,
}
_Series = list[tuple[Point, Measures]]


def draw(scaling: Scaling) -> Figure:
    """Figure: a curve over devices, or bars where they do not vary."""
    devices = {measures.devices for _, measures in _predicted(scaling)}
    return _curve(scaling) if len(devices) > 1 else bars(scaling)


def _predicted(scaling: Scaling) -> _Series:
    return [(p, p.measures) for p in scaling.points if p.measures]


# -- over devices ----------------------------------------------------------------------


def _curve(scaling: Scaling) -> Figure:
    curves = labelled_curves(scaling.points)
    is_detailed = len(curves) <= _MAX_DETAILED
    answer = scaling.answer.splitlines()
    said = "\n".join(fill(line, _COLUMNS) for line in (answer if is_detailed else answer[-1:]))
    layout = ConstrainedLayoutEngine(w_pad=0.12, h_pad=0.08)
    height = max(4.2, 2.0 + 0.22 * len(curves)) + 0.16 * len(said.splitlines())
    width = 10.5 + 0.07 * max(map(len, curves))
    figure = Figure(figsize=(width, height), layout=layout)
    left, right = figure.subplots(1, 2)
    figure.suptitle(
        fill(scaling.title, _COLUMNS * 3 // 4),
        x=0.012, ha="left", fontsize=12, fontweight="bold", color=INK,
    )  # fmt: skip
    predicted = sorted(_predicted(scaling), key=lambda pair: pair[1].devices)
    fastest = sizes(scaling.points) or predicted
    unit = unit_of(format_quantity(fastest[0][1].step_time_s, "s"))

    def time(point: Point) -> float:
        return number_in(point.measures.step_time_s if point.measures else 0.0, unit)

    def efficiency(point: Point) -> float:
        return number_in(scaling.relative(point)[1] or 0.0, "%")

    handles: list[Line2D | Patch] = []
    for number, (label, points) in enumerate(curves.items()):
        colour = to_hex(colormaps["tab10"](number % 10))
        style: dict[str, Any] = {"color": colour, "marker": _MARKERS[number % len(_MARKERS)]}
        _draw_line(left, points, time, style)
        _draw_line(right, points, efficiency, style)
        name = (label or "predicted") + ("" if sizes(points) else " (cannot run)")
        handles.append(Line2D([], [], markersize=4.5, label=name, **style))
        if is_detailed:
            _draw_interval(left, sizes(points), unit, colour)
    devices = np.array([measures.devices for _, measures in fastest])
    ideal = np.ones(len(devices)) if scaling.is_weak else devices[0] / devices
    left.plot(devices, time(fastest[0][0]) * ideal, **_IDEAL)
    right.axhline(100, **_IDEAL)
    times = [time(point) for point, _ in predicted]
    is_flat = scaling.is_weak and max(times) < _LINEAR_RANGE * min(times)
    _time_axis(left, unit, is_linear=is_flat)
    noun = noun_of(scaling.points)
    right.set_ylim(0, max(110.0, *(1.08 * efficiency(p) for p, _ in predicted)))
    right.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.0f}%"))
    right.set_title("efficiency, relative to each curve's first size")
    for axes in (left, right):
        _devices_axis(axes, sorted({m.devices for _, m in predicted}), noun)
    handles += _symbols(curves.values(), has_intervals=is_detailed)
    right.legend(handles=handles, loc="upper left", bbox_to_anchor=(1.02, 1.0))
    figure.supxlabel(said, x=0.012, ha="left", fontsize=9, color=INK)
    return figure


def _draw_line(
    axes: Axes, points: Sequence[Point], height: Callable[[Point], float], style: Mapping[str, Any]
) -> None:
    """Connect the fastest point of each size; mark the others and the limit."""
    best = [point for point, _ in sizes(points)]
    devices = [point.devices or 0 for point in best]
    axes.plot(devices, [height(point) for point in best], markersize=4.5, **style)
    for point in _off_line(points):
        look = _SLOWER if point.is_feasible else _OUT_OF_MEMORY
        axes.plot(point.devices or 0, height(point), **style, **look)
    if limit := stop(points):
        axes.plot(limit.before.devices or 0, height(limit.before), **_LIMIT)


def _off_line(points: Sequence[Point]) -> list[Point]:
    """Predicted points that are out of memory or not the fastest of their size."""
    on_line = {id(point) for point, _ in sizes(points)}
    return [point for point in points if point.measures and id(point) not in on_line]


def _draw_interval(axes: Axes, best: _Series, unit: str, colour: str) -> None:
    low, high = (
        [number_in(measures.interval_s[side], unit) for _, measures in best] for side in (0, 1)
    )
    devices = [measures.devices for _, measures in best]
    axes.fill_between(devices, low, high, color=colour, alpha=0.13, linewidth=0)


def _symbols(
    curves: Collection[Sequence[Point]], *, has_intervals: bool
) -> Iterator[Line2D | Patch]:
    """Legend entries for what is drawn in addition to the curves."""
    yield Line2D([], [], label="ideal", **_IDEAL)
    if has_intervals:
        yield Patch(color=FAINT, alpha=0.3, label="90 % prediction interval")
    others = {point.is_feasible for curve in curves for point in _off_line(curve)}
    for is_feasible, look, label in (
        (True, _SLOWER, "slower point of the same size"),
        (False, _OUT_OF_MEMORY, "out of memory"),
    ):
        if is_feasible in others:
            yield Line2D([], [], color=INK, marker="o", label=label, **look)
    if any(stop(curve) for curve in curves):
        label = f"scaling limit: next size\ngives < {PAYING_GAIN}x per doubling"
        yield Line2D([], [], label=label, **_LIMIT)


def _time_axis(axes: Axes, unit: str, *, is_linear: bool) -> None:
    if is_linear:
        axes.set_ylim(0, 1.1 * axes.get_ylim()[1])
    else:
        axes.set_yscale("log", base=2)
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.5g}"))
        axes.yaxis.set_minor_locator(NullLocator())
    axes.set_title(f"step time [{unit}]")


def _devices_axis(axes: Axes, devices: list[int], noun: str) -> None:
    axes.set_xscale("log", base=2)
    apart = (devices[-1] / devices[0]) ** _LEAST_APART
    ticks = devices[:1]
    for number in devices[1:]:
        if number >= apart * ticks[-1]:
            ticks.append(number)
    axes.set_xticks(ticks, [f"{n:,}" for n in ticks])
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_xlim(devices[0] / 1.12, devices[-1] * 1.12)
    axes.set_xlabel(f"{noun}s")
    axes.grid(visible=True, color=FAINT, alpha=0.25, linewidth=0.6)
    axes.set_axisbelow(True)


# -- at one number of devices ----------------------------------------------------------


def bars(scaling: Scaling) -> Figure:
    """A bar for each point, the fastest on top."""
    shown = sorted(_predicted(scaling), key=lambda pair: -pair[1].flop_per_s)
    left_out = len(shown) - _MAX_BARS
    shown = shown[:_MAX_BARS]
    figure = Figure(figsize=(9.5, 1.7 + 0.34 * max(1, len(shown))), layout="constrained")
    axes = figure.subplots()
    figure.suptitle(scaling.title, x=0.012, ha="left", fontsize=12, fontweight="bold", color=INK)
    if not shown:
        axes.set_axis_off()
        axes.text(0, 0.5, scaling.answer, va="center", color=ALARM)
        return figure
    longest: Seconds = max(measures.step_time_s for _, measures in shown)
    unit = unit_of(format_quantity(longest, "s"))
    for row, (point, measures) in enumerate(shown):
        _draw_point(axes, row, point, measures, unit)
    names = [described(point.settings) for point, _ in shown]
    axes.set_yticks(range(len(shown)), names)
    for label, (point, _) in zip(axes.get_yticklabels(), shown, strict=True):
        label.set_color(INK if point.is_feasible else FAINT)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    axes.set_ylim(len(shown) - 0.45, -0.55)  # the fastest on top
    axes.set_xlim(0, 1.22 * number_in(longest, unit))
    more = f", fastest {_MAX_BARS} of {left_out + _MAX_BARS}" if left_out > 0 else ""
    axes.set_xlabel(f"step time [{unit}]{more}")
    handles = [
        Patch(color=PARTS[part][1], label=PARTS[part][0])
        for part in PART_KEYS
        if any(measures.share(part) >= _LEAST_SHARE for _, measures in shown)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=4, handlelength=0.9)
    return figure


def _draw_point(axes: Axes, row: int, point: Point, measures: Measures, unit: str) -> None:
    left = 0.0
    for part in PART_KEYS:
        width = number_in(getattr(measures.breakdown, part), unit)
        if measures.share(part) < _LEAST_SHARE:
            continue
        colour = PARTS[part][1]
        axes.barh(
            row, width, left=left, height=0.72, color=colour, edgecolor="white",
            linewidth=0.6, alpha=1.0 if point.is_feasible else 0.3,
        )  # fmt: skip
        left += width
    verdict = "" if point.is_feasible else f"  {point.status.replace('_', ' ')}"
    axes.text(
        left, row, f"  {format_quantity(measures.step_time_s, 's')}{verdict}",
        va="center", color=INK if point.is_feasible else ALARM, fontsize=8.5,
    )  # fmt: skip
