"""Plot measured against predicted time for each part of a step and each kernel class."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from matplotlib.figure import Figure

from rehearsal.simulator.output.plot.style import LINE_COLOURS, set_figure_title
from rehearsal.simulator.output.reporting.table_formatting import format_seconds

_SERIES = (("measured", "trace_s", -0.2), ("predicted", "predicted_s", 0.2))  # label, key, offset
_ROW_HEIGHT = 0.4  # inches


def draw_trace_comparison(title: str, rows: Sequence[tuple[str, Mapping[str, Any]]]) -> Figure:
    """Draw a pair of bars for each labelled row."""
    figure = Figure(figsize=(9.0, 1.4 + _ROW_HEIGHT * len(rows)), layout="constrained")
    axes = figure.subplots()
    for (label, key, offset), colour in zip(_SERIES, LINE_COLOURS, strict=False):
        times, positions = [row[key] for _, row in rows], [i + offset for i in range(len(rows))]
        bars = axes.barh(positions, [time or 0 for time in times], 0.38, color=colour, label=label)
        texts = ["" if time is None else format_seconds(time) for time in times]
        axes.bar_label(bars, texts, padding=2, fontsize=8)
    axes.set_yticks(range(len(rows)), [label for label, _ in rows])
    axes.set(xticks=[], xmargin=0.12, ylim=(len(rows) - 0.4, -0.6))  # each bar has its value
    axes.spines["bottom"].set_visible(False)
    figure.legend(loc="outside lower center", ncols=2)
    set_figure_title(figure, title)
    return figure
