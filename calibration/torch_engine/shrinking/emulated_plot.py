"""Plot the predicted and the measured step time of each emulated point."""

from __future__ import annotations

from matplotlib.figure import Figure

from rehearsal.calibration.torch_engine.shrinking.emulated_result import EmulatedComparison
from rehearsal.simulator.output.plot.style import LINE_COLOURS, MUTED_COLOUR, set_figure_title

_BAR_HEIGHT = 0.27


def draw_comparison(comparison: EmulatedComparison) -> Figure:
    """Draw a group of bars for each point, the fastest at full size first."""
    points = sorted((p for p in comparison.points if p.reduced), key=lambda p: p.full_size_s)
    figure = Figure((8, 1.5 + 0.4 * len(points)), layout="constrained")
    axes, scale = figure.subplots(), comparison.factors.time
    series = {
        f"full size × {scale:g}": [scale * point.full_size_s for point in points],
        "predicted": [point.predicted_s or 0.0 for point in points],
        "measured": [point.measured_s or 0.0 for point in points],
    }
    for index, (label, times) in enumerate(series.items()):
        positions = [row + (index - 1) * _BAR_HEIGHT for row in range(len(points))]
        colour = (MUTED_COLOUR, *LINE_COLOURS)[index]
        axes.barh(positions, times, _BAR_HEIGHT, label=label, color=colour)
    axes.set_yticks(range(len(points)), [", ".join(map(str, p.settings.values())) for p in points])
    axes.invert_yaxis()
    axes.set_xlabel("step time of the reduced plan (s)")
    figure.legend(loc="outside lower center", ncols=len(series))
    set_figure_title(figure, comparison.title)
    return figure
