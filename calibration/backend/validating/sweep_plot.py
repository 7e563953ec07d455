"""Plot the predicted and the measured scaling of a validated sweep."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Any, NamedTuple

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from rehearsal.calibration.backend.shrinking.emulated_result import EmulatedComparison
from rehearsal.calibration.backend.validating.sweep_result import SweepValidation
from rehearsal.simulator.analyses.plot_elements import draw_grid, draw_time_groups
from rehearsal.simulator.output.plot.style import LINE_COLOURS, MUTED_COLOUR, set_figure_title
from rehearsal.simulator.planning.variants import BATCH_KEY, CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.sweeping.points import format_settings

_STYLES: dict[str, dict[str, Any]] = {
    # The larger ring stays visible around a measurement that matches it.
    "predicted": {"linestyle": "--", "marker": "o", "markerfacecolor": "none", "markersize": 12},
    "measured": {"linestyle": "-", "marker": "o"},
}


class _CurvePoint(NamedTuple):
    """A point of a sweep, with its figures by the names of `_STYLES`. An unknown one is None."""

    settings: Mapping[str, Any]
    num_gpus: int
    figures: Mapping[str, float | None]


def draw_sweep(sweep: SweepValidation) -> Figure:
    """Draw speedups over the number of GPUs; or else, if there is one size, step times as bars."""
    points = [point for point in sweep.points if not point.is_skipped]
    if len({point.num_gpus for point in points}) == 1 or sweep.baseline is None:
        series = {
            "measured": [point.measured_s for point in points],
            "predicted": [point.predicted_s for point in points],
        }
        labels = [point.label for point in points]
        return draw_time_groups(f"{sweep.title}: step times", labels, series)

    curve_points = []
    for point in points:
        speedups = {
            "predicted": sweep.compute_predicted_speedup(point),
            "measured": sweep.compute_measured_speedup(point),
        }
        curve_points.append(_CurvePoint(point.settings, point.num_gpus or 0, speedups))
    title = f"{sweep.title}: predicted and measured scaling"
    return _draw_curves(title, curve_points, "GPUs", f"speedup over {sweep.baseline.label}")


def draw_scale_models(comparison: EmulatedComparison) -> Figure:
    """Draw the step times of scale models over the job's GPUs, or as bars if there is one size."""
    title = f"{comparison.title}: scale models on an emulated network"
    points = [point for point in comparison.points if point.reduced]
    points.sort(key=lambda point: point.full_size_s)
    curve_points = []
    for point in points:
        assert point.plan is not None, "the point was reduced"
        times = {"predicted": point.predicted_s, "measured": point.measured_s}
        curve_points.append(_CurvePoint(point.settings, point.plan.world_size, times))
    if len({point.num_gpus for point in curve_points}) > 1:
        x_label = "GPUs of the full-size job"
        return _draw_curves(title, curve_points, x_label, "step time of the scale model [s]")

    factor = comparison.factors.time
    series: dict[str, list[float | None]] = {
        "measured": [point.measured_s for point in points],
        "predicted": [point.predicted_s for point in points],
        f"full size × {factor:g}": [factor * point.full_size_s for point in points],
    }
    return draw_time_groups(title, _label_points(curve_points, ignored_keys=set()), series)


def _draw_curves(title: str, points: Sequence[_CurvePoint], x_label: str, y_label: str) -> Figure:
    """Draw a predicted and a measured curve for each setting other than the size."""
    figure = Figure(figsize=(8.0, 5.0), layout="constrained")
    axes = figure.subplots()
    handles = [
        Line2D([], [], color=MUTED_COLOUR, label=name, **style) for name, style in _STYLES.items()
    ]
    for colour, (label, curve) in zip(cycle(LINE_COLOURS), _group_curves(points).items()):
        for name, style in _STYLES.items():
            known = [point for point in curve if point.figures[name] is not None]
            gpus = [point.num_gpus for point in known]
            axes.plot(gpus, [point.figures[name] for point in known], color=colour, **style)  # type: ignore[arg-type]
        if label:
            handles.append(Line2D([], [], color=colour, label=label))
    sizes = sorted({point.num_gpus for point in points})
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, map(str, sizes))
    axes.minorticks_off()
    axes.set(xlabel=x_label, ylabel=y_label, ylim=(0, None))
    draw_grid(axes)
    figure.legend(handles=handles, loc="outside right center")
    set_figure_title(figure, title)
    return figure


def _group_curves(points: Sequence[_CurvePoint]) -> dict[str, list[_CurvePoint]]:
    """Group points by their settings other than the size, and the batch if it grows with that."""
    points = sorted(points, key=lambda point: point.num_gpus)
    ignored_keys = set(CLUSTER_SIZE_KEYS)
    batches = {(point.num_gpus, point.settings.get(BATCH_KEY)) for point in points}
    if len(batches) == len({point.num_gpus for point in points}):
        ignored_keys.add(BATCH_KEY)
    curves: dict[str, list[_CurvePoint]] = {}
    for label, point in zip(_label_points(points, ignored_keys), points, strict=True):
        curves.setdefault(label, []).append(point)
    return curves


def _label_points(points: Sequence[_CurvePoint], ignored_keys: set[str]) -> list[str]:
    """Name each point by the settings that tell it from the others."""
    labels = []
    for point in points:
        settings = {
            key: value
            for key, value in point.settings.items()
            if key not in ignored_keys and any(each.settings.get(key) != value for each in points)
        }
        labels.append(format_settings(settings))
    return labels
