"""Plot the scaling efficiency of several plans as a grid, with one row per plan.

Among the swept keys that do not change the device count, the last one selects the column and the
others select the line within a panel. A single such key selects the line.
"""

from __future__ import annotations

from itertools import product
from textwrap import fill
from typing import TYPE_CHECKING, Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, NullFormatter, NullLocator

from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.scaling_summary import common_device_noun
from rehearsal.simulator.output.plot.style import LINE_COLOURS, MUTED_COLOUR, set_figure_title
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.prediction.sweeping.points import short_names
from rehearsal.topologies.units import convert_to_unit

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.scaling.multi_plan_scaling import ScalingStudy

_SIZE_KEYS = frozenset(
    {"cluster.nodes", "cluster.devices_per_node", "parallelism.data", "batch.global"}
)
_MARKERS = "osD^vP"
_PANEL_WIDTH, _PANEL_HEIGHT = 2.35, 2.1  # inches
_TITLE_CHARS_PER_INCH = 9.0
_LEGEND_ENTRY_WIDTH = 1.7  # inches
_MAX_EFFICIENCY_PERCENT = 112.0
_Selection = tuple[tuple[str, Any], ...]


def draw_scaling_study(study: ScalingStudy) -> Figure:
    """Plot scaling efficiency against the device count, with one row of panels per plan."""
    scalings = [scaling for scaling in study.scalings if scaling.points]
    swept_keys = scalings[0].keys if scalings else ()
    non_size_keys = [key for key in swept_keys if key not in _SIZE_KEYS]
    device_noun = common_device_noun([point for scaling in scalings for point in scaling.points])
    num_line_keys = len(non_size_keys) - (len(non_size_keys) > 1)
    line_settings = _value_combinations(scalings, non_size_keys[:num_line_keys])
    column_settings = _value_combinations(scalings, non_size_keys[num_line_keys:])
    figure = Figure(
        figsize=(
            1.2 + _PANEL_WIDTH * len(column_settings),
            0.9 + _PANEL_HEIGHT * max(1, len(scalings)),
        ),
        layout="constrained",
    )
    panels = figure.subplots(
        max(1, len(scalings)), len(column_settings), sharex=True, sharey=True, squeeze=False
    )
    for row, scaling in enumerate(scalings):
        for column, panel_settings in enumerate(column_settings):
            axes = panels[row][column]
            _draw_panel(axes, scaling, panel_settings, line_settings)
            if row == 0:
                axes.set_title(_format_values(panel_settings))
        panels[row][0].set_ylabel(_truncate(plan_name(scaling.plan)))
    for axes in panels[-1]:
        axes.set_xlabel(f"{device_noun}s")
    scaling_kind = "Weak scaling" if any(scaling.is_weak for scaling in scalings) else "Scaling"
    width = figure.get_figwidth()
    text = f"{scaling_kind} efficiency: samples/s per {device_noun}, relative to the smallest size"
    set_figure_title(figure, fill(text, int(_TITLE_CHARS_PER_INCH * width)), x=0.008)
    if non_size_keys:
        title = ", ".join(short_names(tuple(non_size_keys[:num_line_keys])).values())
        handles, labels = panels[0][0].get_legend_handles_labels()
        num_columns = max(1, int(width / _LEGEND_ENTRY_WIDTH))
        figure.legend(handles, labels, loc="outside lower left", ncols=num_columns, title=title)
    return figure


def _value_combinations(scalings: list[Scaling], keys: list[str]) -> list[_Selection]:
    """Return every combination of the values of `keys`, in sweep order."""
    points = [point for scaling in scalings for point in scaling.points]
    values = [dict.fromkeys(point.settings[key] for point in points) for key in keys]
    return [tuple(zip(keys, combination, strict=True)) for combination in product(*values)]


def _draw_panel(
    axes: Axes, scaling: Scaling, panel_settings: _Selection, lines: list[_Selection]
) -> None:
    """Draw one panel's scaling efficiency lines; later lines are thinner and on top."""
    axes.axhline(100, color=MUTED_COLOUR, linestyle=(0, (4, 3)), linewidth=1)
    device_counts: set[int] = set()
    for index, line in enumerate(lines):
        curve = sorted(
            (point.measures.devices, convert_to_unit(efficiency, "%"))
            for point in scaling.points
            if point.measures and point.is_feasible
            and all(point.settings[key] == value for key, value in (*panel_settings, *line))
            and (efficiency := scaling.relative(point)[1]) is not None
        )  # fmt: skip
        device_counts |= {num_devices for num_devices, _ in curve}
        axes.plot(
            [num_devices for num_devices, _ in curve],
            [efficiency for _, efficiency in curve],
            color=LINE_COLOURS[index % len(LINE_COLOURS)],
            marker=_MARKERS[index % len(_MARKERS)],
            markersize=max(2.5, 8.0 - 1.2 * index),
            linewidth=max(0.8, 4.0 - 0.7 * index),
            label=_format_values(line),
        )
    axes.set_xscale("log", base=2)
    axes.set_ylim(0, _MAX_EFFICIENCY_PERCENT)
    axes.set_xticks(sorted(device_counts), [f"{n:,}" for n in sorted(device_counts)])
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.0f}%"))
    axes.grid(visible=True, color=MUTED_COLOUR, alpha=0.25, linewidth=0.6)
    axes.set_axisbelow(True)


def _format_values(selection: _Selection) -> str:
    return ", ".join(str(value) for _, value in selection)


def _truncate(name: str, max_length: int = 26) -> str:
    """Shorten a title to fit along the side of a panel."""
    return name if len(name) <= max_length else f"{name[: max_length - 1]}…"
