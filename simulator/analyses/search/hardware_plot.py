"""Plot a search over hardware: cost against duration, with the limits and the Pareto front."""

from __future__ import annotations

from math import inf
from typing import Any

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    add_caption,
    add_step_legend,
    draw_grid,
    draw_step_bars,
    label_by_values,
    scale_to_spread,
)
from rehearsal.simulator.analyses.run_summary import format_run_notes
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareResult,
    HardwareSearchData,
    list_shown_results,
)
from rehearsal.simulator.analyses.search.hardware_report import (
    format_hardware_conclusion,
    format_hardware_title,
    format_restrictions,
)
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    MUTED_COLOUR,
    TEXT_COLOUR,
    set_figure_title,
)
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.text_layout import wrap_paragraphs
from rehearsal.simulator.prediction.sweeping.points import RunFigures, get_run
from rehearsal.topologies.units import convert_to_unit, format_dollars

_SUBTITLE_WIDTH = 110  # characters
_MAX_LIMIT_RATIO = 3  # of a deadline or budget to the longest or dearest run
_MARKERS = "osD^vPX"
_NODES_KEY = "cluster.nodes"
_RING_STYLE: dict[str, Any] = {"linestyle": "none", "marker": "o", "markerfacecolor": "none"}


def draw_hardware_search(search: HardwareSearchData) -> Figure:
    """Plot each configuration's cost against its duration, or its step time if none has a cost."""
    shown = list_shown_results(search)
    points = [result.point for result in shown if result.point]
    caption = dict.fromkeys(
        [
            *format_hardware_conclusion(search)[:2],
            *format_restrictions(search),
            *format_run_notes(points),
        ]
    )
    height = 5.0 if search.front else 2.3 + 0.34 * len(points)
    figure = Figure(figsize=(10.0, height), layout="constrained")
    set_figure_title(figure, format_hardware_title(search))
    if search.front:
        _draw_runs(figure.subplots(), search)
    if search.front or not points:
        add_caption(figure, caption)
        return figure
    axes = figure.subplots()
    draw_step_bars(axes, points, label_by_values([result.settings for result in shown]))
    axes.set_title("\n".join(wrap_paragraphs(caption, _SUBTITLE_WIDTH)), fontsize=9)
    add_step_legend(figure, [point.measures for point in points if point.measures], num_columns=5)
    return figure


def _get_priced_run(result: HardwareResult) -> RunFigures | None:
    run = result.point and get_run(result.point)
    return run if run and run.cost_usd is not None else None


def _get_position(result: HardwareResult) -> tuple[float, float]:
    run = _get_priced_run(result)
    assert run
    return convert_to_unit(run.duration_s or 0.0, "d"), run.cost_usd or 0.0


def _draw_runs(axes: Axes, search: HardwareSearchData) -> None:
    front = zip(*map(_get_position, search.front), strict=True)
    axes.plot(*front, color=MUTED_COLOUR, linewidth=5, alpha=0.3, label="Pareto front")
    series: dict[str, list[HardwareResult]] = {}
    priced = list(filter(_get_priced_run, search.results))
    kinds = [
        {key: value for key, value in result.settings.items() if key != _NODES_KEY}
        for result in priced
    ]
    for result, label in zip(priced, label_by_values(kinds), strict=True):
        series.setdefault(label or "predicted", []).append(result)
    for index, (label, results) in enumerate(series.items()):
        _draw_series(axes, results, label, index)
    for group, label, colour in (
        (search.ranked[:1], "best", TEXT_COLOUR),
        (search.equal, "equal to the best", MUTED_COLOUR),
    ):
        if positions := [_get_position(result) for result in group if _get_priced_run(result)]:
            xs, ys = zip(*positions, strict=True)
            axes.plot(xs, ys, color=colour, markersize=14, label=label, **_RING_STYLE)
    # A distant limit would squeeze the points, so it is not drawn.
    max_days, max_cost = _MAX_LIMIT_RATIO * axes.dataLim.max
    if (days := convert_to_unit(search.limits.get("days", inf), "d")) < max_days:
        axes.axvline(days, color=ALERT_COLOUR, linestyle="--", linewidth=1, label="deadline")
    if (budget := search.limits.get("money", inf)) < max_cost:
        axes.axhline(budget, color=ALERT_COLOUR, linestyle=":", linewidth=1, label="budget")
    scale_to_spread(axes.xaxis, "{:,g}".format, shows_zero=False)
    scale_to_spread(axes.yaxis, format_dollars, shows_zero=False)
    axes.set_xlabel("duration [days]")
    axes.set_ylabel("cost")
    draw_grid(axes)
    axes.legend(loc="upper left", bbox_to_anchor=(1.02, 1.0), labelspacing=0.9)


def _draw_series(axes: Axes, results: list[HardwareResult], label: str, index: int) -> None:
    """Draw the node counts of one kind of cluster; hollow markers lack measured rates."""
    is_measured = all(
        result.point and result.point.measures and result.point.measures.has_measured_rates
        for result in results
    )
    colour = colormaps["tab10"](index % 10)
    axes.plot(
        *zip(*sorted(map(_get_position, results)), strict=True),
        color=colour,
        linewidth=0.8,
        marker=_MARKERS[index % len(_MARKERS)],
        markerfacecolor=colour if is_measured else "white",
        label=label if is_measured else f"{label}\n(no measured rates)",
    )
    for result in results:
        assert result.point and result.point.plan  # noqa: PT018 - narrows types
        nodes = pluralize(result.point.plan.cluster.nodes, "node")
        axes.annotate(
            nodes if len(results) > 1 else f"{label}, {nodes}",
            _get_position(result),
            (0, -17 if index % 2 else 11),
            ha="center",
            textcoords="offset points",
            fontsize=8,
            color=colour,
        )
