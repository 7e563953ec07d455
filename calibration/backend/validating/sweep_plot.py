"""Plot the predicted and the measured scaling of a validated sweep."""

from __future__ import annotations

from itertools import cycle

from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from rehearsal.calibration.backend.validating.sweep_result import SweepValidation, ValidatedPoint
from rehearsal.simulator.analyses.plot_elements import draw_grid, draw_time_groups
from rehearsal.simulator.output.plot.style import LINE_COLOURS, MUTED_COLOUR, set_figure_title
from rehearsal.simulator.planning.variants import BATCH_KEY, CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.sweeping.points import format_settings

_PREDICTED_STYLE = {"linestyle": "--", "marker": "o", "markerfacecolor": "none"}
_MEASURED_STYLE = {"linestyle": "-", "marker": "o"}


def draw_sweep(sweep: SweepValidation) -> Figure:
    """Draw speedups over the number of GPUs; or else, if there is one size, step times as bars."""
    points = [point for point in sweep.points if not point.is_skipped]
    sizes = sorted({point.num_gpus or 0 for point in points})
    if len(sizes) == 1 or sweep.baseline is None:
        series = {
            "measured": [point.measured_s for point in points],
            "predicted": [point.predicted_s for point in points],
        }
        labels = [point.label for point in points]
        return draw_time_groups(f"{sweep.title}: step times", labels, series)

    figure = Figure(figsize=(8.0, 5.0), layout="constrained")
    axes = figure.subplots()
    handles = [
        Line2D([], [], color=MUTED_COLOUR, label="predicted", **_PREDICTED_STYLE),  # type: ignore[arg-type]
        Line2D([], [], color=MUTED_COLOUR, label="measured", **_MEASURED_STYLE),  # type: ignore[arg-type]
    ]
    for colour, (label, curve) in zip(cycle(LINE_COLOURS), _group_curves(points).items()):
        for compute, style in (
            (sweep.compute_predicted_speedup, _PREDICTED_STYLE),
            (sweep.compute_measured_speedup, _MEASURED_STYLE),
        ):
            known = [point for point in curve if compute(point) is not None]
            gpus = [point.num_gpus for point in known]
            axes.plot(gpus, list(map(compute, known)), color=colour, **style)  # type: ignore[arg-type]
        if label:
            handles.append(Line2D([], [], color=colour, label=label))
    axes.set_xscale("log", base=2)
    axes.set_xticks(sizes, map(str, sizes))
    axes.minorticks_off()
    axes.set(xlabel="GPUs", ylabel=f"speedup over {sweep.baseline.label}", ylim=(0, None))
    draw_grid(axes)
    figure.legend(handles=handles, loc="outside right center")
    set_figure_title(figure, f"{sweep.title}: predicted and measured scaling")
    return figure


def _group_curves(points: list[ValidatedPoint]) -> dict[str, list[ValidatedPoint]]:
    """Group points by their settings other than the size, and the batch if it grows with that."""
    batches = {(point.num_gpus, point.settings.get(BATCH_KEY)) for point in points}
    follows_size = len(batches) == len({point.num_gpus for point in points})
    ignored = {*CLUSTER_SIZE_KEYS, BATCH_KEY} if follows_size else CLUSTER_SIZE_KEYS
    curves: dict[str, list[ValidatedPoint]] = {}
    for point in sorted(points, key=lambda point: point.num_gpus or 0):
        settings = {key: value for key, value in point.settings.items() if key not in ignored}
        curves.setdefault(format_settings(settings), []).append(point)
    return curves
