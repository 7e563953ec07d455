"""Loss against simulated time, a line for each plan."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogFormatter
from typing_extensions import override

from rehearsal.simulator.output.plot.style import FAINT, INK
from rehearsal.topologies.units import format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.learning import Learning
    from rehearsal.simulator.analyses.learning.comparison import Learnt

_COLOURS = ("#3b6ea5", "#e08a3c", "#8f7ab8", "#c8504f", "#4f9d69", "#7f7f7f")
_DASHES = ("-", "--", ":")


class _Labels(LogFormatter):
    """Labels of powers of ten, and of what lies between where there are few."""

    def __init__(self, text: Callable[[float], str]) -> None:
        super().__init__()
        self._text = text

    @override
    def __call__(self, x: float, pos: int | None = None) -> str:
        return self._text(x) if super().__call__(x, pos) else ""


def _time(seconds: float) -> str:
    """Time with its unit."""
    return format_quantity(seconds, "s")


def draw_learning(comparison: Learning) -> Figure:
    """A panel for each value that plans are compared at, and a line for each plan."""
    panels = comparison.panels
    figure = Figure(figsize=(2.5 + 5 * len(panels), 4.8), layout="constrained")
    drawn = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)[0]
    for axes, (values, panel) in zip(drawn, panels.items(), strict=True):
        _draw_panel(axes, panel, comparison.target)
        axes.set_title(values)
    drawn[0].set_ylabel("loss")
    handles, labels = drawn[0].get_legend_handles_labels()
    columns = 2 if len(panels) == 1 else 3
    figure.legend(handles, labels, loc="outside lower center", ncols=columns)
    figure.suptitle(
        f"{comparison.problem}: loss against simulated time",
        x=0.008, ha="left", fontsize=12, fontweight="bold", color=INK,
    )  # fmt: skip
    return figure


def _draw_panel(axes: Axes, panel: Mapping[str, Learnt], target: float) -> None:
    """Draw lines on two logarithmic axes.

    A dot stands where a run has reached the target, a cross where one has diverged.
    """
    lost = 0
    for number, (name, learnt) in enumerate(panel.items()):
        points, colour = learnt.curve.points, _COLOURS[number % len(_COLOURS)]
        dash = _DASHES[number // len(_COLOURS) % len(_DASHES)]
        times, losses = [p.time for p in points[1:]], [p.loss for p in points[1:]]
        diverged_at = learnt.curve.diverged_at
        axes.plot(times, losses, color=colour, linestyle=dash, linewidth=1.6, label=name)
        if reached := learnt.curve.reaches(target):
            axes.plot(reached.time, reached.loss, "o", color=colour, markersize=5)
        if diverged_at is not None:
            axes.plot(diverged_at, points[-1].loss, "x", color=colour)
            when = format_quantity(diverged_at, "s")
            axes.annotate(
                f"{name} diverged at {when}", (0, target), (6, 4 + 12 * lost),
                xycoords=axes.get_yaxis_transform(), textcoords="offset points",
                fontsize=8, color=colour,
            )  # fmt: skip
            lost += 1
    label = f"target loss {target:g} (dots: first reached)"
    axes.axhline(target, color=FAINT, linestyle=(0, (4, 3)), linewidth=1, label=label)
    axes.set_xscale("log")
    axes.set_yscale("log")
    for axis, text in ((axes.xaxis, _time), (axes.yaxis, "{:g}".format)):
        axis.set_major_formatter(_Labels(text))
        axis.set_minor_formatter(_Labels(text))
    axes.set_xlabel("simulated time")
    axes.grid(visible=True, color=FAINT, alpha=0.25, linewidth=0.6)
