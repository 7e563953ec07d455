"""Plot a search over hardware: cost against duration, with the limits and the Pareto front."""

from __future__ import annotations

from textwrap import fill
from typing import Any

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from rehearsal.simulator.analyses.plot_elements import (
    draw_grid,
)
from rehearsal.simulator.analyses.search.hardware_data import (
    HardwareResult,
    HardwareSearchData,
    list_shown_results,
)
from rehearsal.simulator.output.plot.style import (
    ALERT_COLOUR,
    LINE_COLOURS,
    MUTED_COLOUR,
    TEXT_COLOUR,
    set_figure_title,
)
from rehearsal.simulator.prediction.sweeping.points import RunFigures, format_settings, get_run
from rehearsal.topologies.units import convert_to_unit, format_dollars, format_duration

_CAPTION_WIDTH = 140  # characters
_MARKERS = "osD^vPX"
_NODES_KEY = "cluster.nodes"
_RING_STYLE: dict[str, Any] = {"linestyle": "none", "marker": "o", "markerfacecolor": "none"}


def draw_hardware_search(search: HardwareSearchData, answer: str) -> Figure:
    """Plot each configuration's cost against its duration, or its step time if none has a cost."""
    caption = "\n".join(fill(line, _CAPTION_WIDTH) for line in answer.splitlines())
    figure = Figure(figsize=(10.0, 5.0 + 0.16 * caption.count("\n")), layout="constrained")
    axes = figure.subplots()
    if search.front:
        set_figure_title(figure, "Cost and duration of the run, each cluster with its best layout")
        _draw_runs(axes, search)
    else:
        set_figure_title(figure, "Step time of each cluster with its best layout")
        _draw_step_times(axes, search)
    figure.supxlabel(caption, x=0.012, ha="left", fontsize=9, color=TEXT_COLOUR)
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
    for result in filter(_get_priced_run, search.results):
        settings = {key: value for key, value in result.settings.items() if key != _NODES_KEY}
        series.setdefault(format_settings(settings) or "predicted", []).append(result)
    for index, (label, results) in enumerate(series.items()):
        _draw_series(axes, results, label, index)
    for group, label, colour in (
        (search.ranked[:1], "best", TEXT_COLOUR),
        (search.equal, "equal to the best", MUTED_COLOUR),
    ):
        if positions := [_get_position(result) for result in group if _get_priced_run(result)]:
            xs, ys = zip(*positions, strict=True)
            axes.plot(xs, ys, color=colour, markersize=14, label=label, **_RING_STYLE)
    if deadline := search.limits.get("days"):
        days = convert_to_unit(deadline, "d")
        axes.axvline(days, color=ALERT_COLOUR, linestyle="--", linewidth=1, label="deadline")
    if budget := search.limits.get("money"):
        axes.axhline(budget, color=ALERT_COLOUR, linestyle=":", linewidth=1, label="budget")
    axes.set_xscale("log", base=2)
    axes.xaxis.set_major_formatter("{x:,.4g}")
    axes.yaxis.set_major_formatter(lambda value, _: format_dollars(value))
    axes.set_xlabel("duration [days]; labels are node counts")
    axes.set_ylabel("cost")
    axes.margins(0.08)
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
        nodes = str(result.point.plan.cluster.nodes)
        axes.annotate(
            nodes,
            _get_position(result),
            (7, 6),
            textcoords="offset points",
            fontsize=8,
            color=colour,
        )


def _draw_step_times(axes: Axes, search: HardwareSearchData) -> None:
    shown = list_shown_results(search)
    for row, result in enumerate(shown):
        assert result.point and result.point.measures  # noqa: PT018 - narrows types
        metrics = result.point.measures
        colour = MUTED_COLOUR if result.excluded else LINE_COLOURS[0]
        bars = axes.barh(row, metrics.step_time_s, height=0.6, color=colour)
        text = format_duration(metrics.step_time_s)
        if metrics.run and metrics.run.duration_s:
            text += f"; run of {format_duration(metrics.run.duration_s)}"
        axes.bar_label(bars, [text], padding=4)
    axes.set_yticks(range(len(shown)), [format_settings(result.settings) for result in shown])
    axes.invert_yaxis()
    axes.margins(x=0.25)
    axes.set_xlabel("step time [s]")
