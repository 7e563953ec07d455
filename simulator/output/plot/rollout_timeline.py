"""Plot the generators and the trainer of an RL job over a few steps.

Limits: only the first 16 simulated generators are shown.
"""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from rehearsal.simulator.output.plot.style import (
    contrasting_text_colour,
    extract_unit,
    format_plot_title,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.rollout import list_timeline_spans
from rehearsal.simulator.prediction.results.phased_step import PHASE_LABELS
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.units import convert_to_unit, format_quantity

_COLOURS = {
    "generation": "#4f9d8b",
    "logprob": "#3b6ea5",
    "update": "#8f7ab8",
    "weight_sync": "#e08a3c",
}
_MAX_GENERATORS = 16
_NUM_STEPS = 4
_MIN_LABELLED_FRACTION = 0.02  # of the width


def draw_rollout_timeline(result: Prediction) -> Figure:
    """Draw the first steps after the warm-up, with a row for the trainer and each generator."""
    record = result.rollout
    assert record is not None
    outcome = record.outcome
    num_rows = 1 + min(outcome.num_generators, _MAX_GENERATORS)
    duration = (
        outcome.step_ends[outcome.num_warmup_steps + min(_NUM_STEPS, outcome.num_steps) - 1]
        - outcome.start
    )
    unit = extract_unit(format_quantity(duration, "s"))
    figure = Figure(figsize=(11.0, 1.8 + 0.26 * num_rows), layout="constrained")
    axes = figure.subplots()

    # Each span is clipped to the steps that are shown. A bar shows its step's number if it fits.
    for row, phase, step, start, end in list_timeline_spans(outcome):
        left, right = max(start - outcome.start, 0.0), min(end - outcome.start, duration)
        if row < num_rows and left < right:
            is_wide = right - left > _MIN_LABELLED_FRACTION * duration
            bounds = convert_to_unit(left, unit), convert_to_unit(right, unit)
            _draw_bar(axes, row, bounds, _COLOURS[phase], str(step) if is_wide else "")

    # The y axis is inverted, so that the trainer is the top row.
    axes.set(xlim=(0, convert_to_unit(duration, unit)), ylim=(num_rows - 0.5, -0.5))
    axes.set_xlabel(f"time [{unit}]")
    axes.set_yticks(range(num_rows), ["trainer", *(f"generator {i}" for i in range(num_rows - 1))])
    if num_rows - 1 < record.generators.count:
        axes.set_title(f"{num_rows - 1} of {record.generators.count:,} generators")
    step_text = format_quantity(result.step_time_s, "s")
    set_figure_title(figure, f"{format_plot_title(result)}: RL steps of {step_text}", x=0.008)
    handles = [Patch(color=colour, label=PHASE_LABELS[phase]) for phase, colour in _COLOURS.items()]
    figure.legend(handles=handles, loc="outside lower left", ncols=4, handlelength=0.9)
    return figure


def _draw_bar(axes: Axes, row: int, bounds: tuple[float, float], colour: str, label: str) -> None:
    left, right = bounds
    axes.barh(row, right - left, 0.8, left, color=colour, edgecolor="white", linewidth=0.4)
    if label:
        text_colour = contrasting_text_colour(colour)
        axes.text((left + right) / 2, row, label, ha="center", va="center", color=text_colour)
