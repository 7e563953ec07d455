"""Plot the step time breakdown and peak memory of each layout of a search."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    add_step_legend,
    draw_step_bar,
)
from rehearsal.simulator.analyses.run_summary import describe_run
from rehearsal.simulator.analyses.search.layout_formatting import (
    describe_generators,
    format_gpu_count,
    format_parallel_sizes,
    format_schedule,
    partial_shard_size,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.analyses.search.report import format_title
from rehearsal.simulator.analyses.search.search_data import SearchData
from rehearsal.simulator.analyses.search.search_summary import format_incomplete_warning
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    TEXT_COLOUR,
    extract_unit,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.topologies.units import Ratio, convert_to_unit, format_quantity

_MAX_BAR_RATIO: Ratio = 2.0  # bars are clipped at this multiple of the slowest ranked layout


def draw_search(search: SearchData) -> Figure:
    """Plot each parallel layout's step time breakdown and peak memory, best on top."""
    predicted_points = [(point, point.measures) for point in search.points if point.measures]
    row_height = 0.6 if search.request.plan.rollout else 0.46  # inches
    figure = Figure(
        figsize=(10.0, 1.6 + row_height * max(len(predicted_points), 1)), layout="constrained"
    )
    heading = "\n".join([*format_incomplete_warning(search), format_title(search)])
    set_figure_title(figure, heading)
    if not predicted_points:
        figure.text(0.012, 0.4, "No layout fits.", color=ALERT_COLOUR)
        return figure
    time_axes, memory_axes = figure.subplots(1, 2, sharey=True, width_ratios=(4, 1))
    _draw_step_time_bars(time_axes, search, predicted_points)
    rows = [metrics for _, metrics in predicted_points]
    _draw_memory_bars(memory_axes, rows)
    time_axes.set_yticks(
        range(len(predicted_points)),
        [_format_layout_label(search, point) for point, _ in predicted_points],
        fontsize=8,
    )
    time_axes.set_ylim(len(predicted_points) - 0.45, -0.55)
    for axes in (time_axes, memory_axes):
        axes.tick_params(axis="y", length=0)
        axes.spines["left"].set_visible(False)
    add_step_legend(figure, rows, num_columns=5)
    return figure


def _format_layout_label(search: SearchData, point: SweepPoint) -> str:
    """Return a layout's axis label: its parallel sizes, then its other non-default options."""
    layout = Layout.from_point(point)
    first_line = "yours: " * (point is search.own) + format_parallel_sizes(layout)
    if len(search.request.nodes) > 1 and point.devices:
        first_line += f" ({format_gpu_count(point.devices)})"
    if layout.generator_gpus is not None:
        first_line = f"{describe_generators(layout)}\n{first_line}"
    shard_group_size = partial_shard_size(layout)
    details = (
        layout.pipeline > 1 and format_schedule(layout),
        layout.sequence and "SP",
        layout.zero
        and f"ZeRO-{layout.zero}" + (f"/{shard_group_size}" if shard_group_size else ""),
        f"MBS {layout.micro}",
        layout.recompute != "none" and f"AC {layout.recompute}",
    )
    return f"{first_line}\n{', '.join(str(detail) for detail in details if detail)}"


def _draw_step_time_bars(
    axes: Axes, search: SearchData, rows: list[tuple[SweepPoint, PointMetrics]]
) -> None:
    max_step_time = max(metrics.step_time_s for _, metrics in rows)
    # The user's layout may be far slower, so it does not set the scale.
    ranked_metrics = [point.measures for point in search.ranked if point is not search.own]
    slowest = max(
        (metrics.step_time_s for metrics in ranked_metrics if metrics), default=max_step_time
    )
    axis_limit = min(max_step_time, _MAX_BAR_RATIO * slowest)
    unit = extract_unit(format_quantity(axis_limit, "s"))
    for bar_index, (point, metrics) in enumerate(rows):
        clip_factor = min(axis_limit / metrics.step_time_s, 1.0)
        end = draw_step_bar(axes, bar_index, metrics, unit, clip_factor, height=0.66)
        text = format_quantity(metrics.step_time_s, "s") + "\n (not to scale)" * (clip_factor < 1)
        text += f"\n {describe_run(point)}" if metrics.run else ""
        axes.text(end, bar_index, f" {text}", va="center", color=TEXT_COLOUR, fontsize=8.5)
    label_room = 1.7 if rows[0][1].run else 1.2
    axes.set_xlim(0, label_room * convert_to_unit(axis_limit, unit))
    axes.set_xlabel(f"step time [{unit}]")


def _draw_memory_bars(axes: Axes, rows: list[PointMetrics]) -> None:
    capacity = convert_to_unit(max(metrics.memory_capacity_bytes for metrics in rows), "GiB")
    for bar_index, metrics in enumerate(rows):
        peak = convert_to_unit(metrics.memory_peak_bytes, "GiB")
        colour = MUTED_COLOUR if metrics.fits else ALERT_COLOUR
        axes.barh(bar_index, min(peak, capacity), height=0.66, color=colour, alpha=0.45)
        axes.text(0, bar_index, f" {peak:,.1f}", va="center", color=TEXT_COLOUR, fontsize=8.5)
    axes.axvline(capacity, color=ALERT_COLOUR, linewidth=0.8)
    axes.set_xlim(0, 1.03 * capacity)
    axes.set_xlabel("peak memory [GiB]")
