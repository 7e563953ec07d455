"""Grids, device axes and step time bars that the plots of the analyses share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from rehearsal.simulator.analyses.baselines import Baselines
from rehearsal.simulator.output.plot.style import COMPONENT_STYLES, MUTED_COLOUR
from rehearsal.simulator.output.reporting.labels import MIN_VISIBLE_FRACTION
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.topologies.units import Ratio, convert_to_unit

REFERENCE_LINE_STYLE: dict[str, Any] = {
    "color": MUTED_COLOUR,
    "linestyle": (0, (4, 3)),
    "linewidth": 1,
}
BAND_STYLE: dict[str, Any] = {"alpha": 0.13, "linewidth": 0}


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


def draw_efficiency_band(
    axes: Axes, points: Sequence[SweepPoint], baselines: Baselines, colour: str
) -> None:
    """Shade the 90 % range of the scaling efficiency along a curve, in percent."""
    band = sorted(
        (point.devices, *(convert_to_unit(end, "%") for end in ends))
        for point in points
        if (ends := baselines.estimate_ranges(point)[1])
    )
    if band:
        devices, low, high = zip(*band, strict=True)
        axes.fill_between(devices, low, high, color=colour, **BAND_STYLE)


def draw_step_bar(
    axes: Axes, row: int, metrics: PointMetrics, unit: str, scale: Ratio = 1.0, **style: Any
) -> float:
    """Draw the components of a step as a stacked bar, and return where it ends."""
    left = 0.0
    for component, (_, colour) in COMPONENT_STYLES.items():
        if metrics.share(component) >= MIN_VISIBLE_FRACTION:
            width = scale * convert_to_unit(getattr(metrics.breakdown, component), unit)
            axes.barh(row, width, left=left, color=colour, **style)
            left += width
    return left


def add_step_legend(figure: Figure, rows: Sequence[PointMetrics], num_columns: int) -> None:
    """Name the components that are visible in any step's bar, below the plot."""
    handles = [
        Patch(color=colour, label=name)
        for component, (name, colour) in COMPONENT_STYLES.items()
        if any(metrics.share(component) >= MIN_VISIBLE_FRACTION for metrics in rows)
    ]
    figure.legend(handles=handles, loc="outside lower left", ncols=num_columns, handlelength=0.9)
