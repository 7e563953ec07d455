"""Plot measured against predicted time for each part of a step and each kernel class."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.output.plot.style import LINE_COLOURS, extract_unit, set_figure_title
from rehearsal.topologies.units import convert_to_unit, format_quantity

_Rows = Sequence[tuple[str, Mapping[str, Any]]]
_SERIES = (("measured", "trace_s", -0.2), ("predicted", "predicted_s", 0.2))  # label, key, offset
_ROW_HEIGHT = 0.36  # inches


def draw_trace_comparison(title: str, rows_by_panel: Mapping[str, _Rows]) -> Figure:
    """Draw one panel per table, with a pair of bars for each labelled row."""
    panels = {name: rows for name, rows in rows_by_panel.items() if rows}
    num_rows = max(map(len, panels.values()))
    size = (1.0 + 4.2 * len(panels), 1.5 + _ROW_HEIGHT * num_rows)
    figure = Figure(figsize=size, layout="constrained")
    all_axes = figure.subplots(1, len(panels), squeeze=False)[0]
    for axes, (name, rows) in zip(all_axes, panels.items(), strict=True):
        _draw_panel(axes, name, rows)
        axes.set_ylim(num_rows - 0.4, -0.6)
    figure.legend(*all_axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=2)
    set_figure_title(figure, title)
    return figure


def _draw_panel(axes: Axes, name: str, rows: _Rows) -> None:
    longest = max(row[key] or 0.0 for _, row in rows for _, key, _ in _SERIES)
    unit = extract_unit(format_quantity(longest, "s", 3))
    for (label, key, offset), colour in zip(_SERIES, LINE_COLOURS, strict=False):
        times = [row[key] for _, row in rows]
        bars = axes.barh(
            [index + offset for index in range(len(rows))],
            [convert_to_unit(time or 0.0, unit) for time in times],
            height=0.38,
            color=colour,
            label=label,
        )
        texts = ["" if time is None else f"{convert_to_unit(time, unit):.3g}" for time in times]
        axes.bar_label(bars, texts, padding=2, fontsize=8)
    axes.set_yticks(range(len(rows)), [label for label, _ in rows])
    axes.set_xlabel(f"{name} [{unit} per step]")
    axes.margins(x=0.12)
