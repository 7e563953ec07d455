"""Plot loss against simulated time, with one line per plan."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from textwrap import fill

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogFormatter
from typing_extensions import override

from rehearsal.simulator.analyses.learning.loss_curve import LossCurve
from rehearsal.simulator.analyses.plot_elements import REFERENCE_LINE_STYLE, draw_grid
from rehearsal.simulator.output.plot.style import LINE_COLOURS, set_figure_title
from rehearsal.simulator.output.reporting.table_formatting import format_seconds

_LABEL_WIDTH = 48  # characters
_LINE_STYLES = ("-", "--", ":")


class _LogTickFormatter(LogFormatter):
    """Applies a custom format to the ticks that `LogFormatter` would label."""

    def __init__(self, format_value: Callable[[float], str]) -> None:
        super().__init__()
        self._format_value = format_value

    @override
    def __call__(self, x: float, pos: int | None = None) -> str:
        return self._format_value(x) if super().__call__(x, pos) else ""


def draw_loss_curves(
    problem: str, panels: Mapping[str, Mapping[str, LossCurve]], target: float
) -> Figure:
    """Plot loss against simulated time: a panel per swept value, a line per plan."""
    figure = Figure(figsize=(2.5 + 5 * len(panels), 4.8), layout="constrained")
    axes_row = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0]
    for axes, (panel_title, panel) in zip(axes_row, panels.items(), strict=True):
        _draw_panel(axes, panel, target)
        axes.set_title(panel_title)
    axes_row[0].set_ylabel("loss")
    handles, names = axes_row[0].get_legend_handles_labels()
    labels = [fill(name, _LABEL_WIDTH) for name in names]
    num_legend_columns = 2 if len(panels) == 1 else 3
    figure.legend(handles, labels, loc="outside lower center", ncols=num_legend_columns)
    set_figure_title(figure, f"{problem}: loss against simulated time", x=0.008)
    return figure


def _draw_panel(axes: Axes, panel: Mapping[str, LossCurve], target: float) -> None:
    """Draw loss curves on log-log axes.

    A dot marks where a run reaches the target, and a cross marks where it diverges.
    """
    for index, (name, curve) in enumerate(panel.items()):
        points = curve.points
        colour = LINE_COLOURS[index % len(LINE_COLOURS)]
        line_style = _LINE_STYLES[index // len(LINE_COLOURS) % len(_LINE_STYLES)]
        # The first point is at time 0, which a log axis cannot show.
        times = [point.time for point in points[1:]]
        losses = [point.loss for point in points[1:]]
        diverged_at = curve.diverged_at
        axes.plot(times, losses, color=colour, linestyle=line_style, linewidth=1.6, label=name)
        if target_point := curve.reaches(target):
            axes.plot(target_point.time, target_point.loss, "o", color=colour, markersize=5)
        if diverged_at is not None:
            axes.plot(diverged_at, points[-1].loss, "x", color=colour)
    label = f"target loss {target:g} (dot: reached; cross: diverged)"
    axes.axhline(target, label=label, **REFERENCE_LINE_STYLE)
    axes.set_xscale("log")
    axes.set_yscale("log")
    for axis, format_value in ((axes.xaxis, format_seconds), (axes.yaxis, "{:g}".format)):
        axis.set_major_formatter(_LogTickFormatter(format_value))
        axis.set_minor_formatter(_LogTickFormatter(format_value))
    axes.set_xlabel("simulated time")
    draw_grid(axes)
