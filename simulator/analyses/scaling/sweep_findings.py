"""The findings below the table that sweeps of training plans and of collectives share."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from rehearsal.simulator.analyses.row_differences import compare_nic_counts
from rehearsal.simulator.analyses.row_problems import list_problem_findings
from rehearsal.simulator.analyses.scaling.answers.question import list_lead_caveats
from rehearsal.simulator.analyses.scaling.answers.thresholds import (
    explain_skipped,
    list_curve_thresholds,
)
from rehearsal.simulator.analyses.scaling.row_names import name_rows, name_values
from rehearsal.simulator.analyses.scaling.sweep_axes import SweepGrid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.table_assumptions import RowEffect, list_effect_findings
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.output.reporting.algorithm_gap import propose_custom_algorithms
from rehearsal.simulator.output.table import Column
from rehearsal.simulator.planning.import_guesses import NICS_KEY
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.nic_counts import count_node_nics
from rehearsal.units import Seconds

GetAlgorithmTimes = Callable[[Any], tuple[Seconds | None, Seconds | None]]
"""Returns a point's times with the library's algorithms and with any."""

CUSTOM_LEGEND = Finding("legend", "`custom` is the time with algorithms written with send/recv")


def note_interruption(num_done: int, num_points: int) -> Finding:
    """Say how many points of a sweep had finished at Ctrl-C."""
    return Finding(
        "incomplete",
        f"interrupted after {num_done} of {num_points} points",
        figures={"finished_points": num_done, "points": num_points},
        is_relevant=False,  # the report says that it was interrupted, also at a later stage
    )


def iter_grid_findings(view: SweepView, headings: Container[str]) -> Iterator[Finding | None]:
    """Yield why rows cannot run, and what qualifies the answer.

    Args:
        headings: Those of the table, whose columns need not be repeated.
    """
    grid = view.grid
    yield from list_problem_findings(grid.select_rows(grid.points), partial(name_rows, grid))
    yield from list_curve_thresholds(grid, view.scans, headings)
    yield explain_skipped(grid, view.scans)
    yield _compare_nics(grid)
    if (best := view.best) is not None and not view.asks_how_layouts_scale():
        has_thresholds = bool(view.limits or view.scans)
        yield from list_lead_caveats(grid, view.ranking, best, has_thresholds=has_thresholds)
    if "custom" in headings:
        yield CUSTOM_LEGEND


def _compare_nics(grid: SweepGrid) -> Finding | None:
    """Give the NICs of a node for each topology, if they differ."""
    clusters = {each: p.plan.cluster for each, p in grid.points.items() if p.plan}
    cables = {each: nics[:2] for each, c in clusters.items() if (nics := count_node_nics(c))}
    # Only the axes along which the cables change name a row. A hub grows with the size anyway.
    axes = []
    for axis in (axis for axis in grid.axes if not axis.is_size):
        lines = {(axis.move(each, ""), counts) for each, counts in cables.items()}
        if len(lines) > len(dict(lines)):
            axes.append(axis)
    return compare_nic_counts((grid.name_on(k, axes), cluster) for k, cluster in clusters.items())


def iter_assumed(
    view: SweepView,
    effects: Sequence[RowEffect],
    defaults: Sequence[Column[Any]],
    headings: Container[str],
    get_algorithm_times: GetAlgorithmTimes,
) -> Iterator[Finding]:
    """Yield what decides the sweep, and is neither stated nor in its table.

    Args:
        defaults: The columns of the defaults that differ between rows.
    """
    grid = view.grid
    if kept := {each: overrides[NICS_KEY] for each, overrides in grid.kept.items()}:
        text = f"at every bandwidth, the rows keep {name_values(grid, NICS_KEY, kept)}"
        yield Finding("assumed", text, key=NICS_KEY)
    named_keys = set()
    for column in defaults:
        key = canonical_key(str(column.key))
        named_keys.add(key)
        if column.heading not in headings:
            values = {position: column.get(point) for position, point in grid.points.items()}
            text = f"the default of {column.heading} differs: {name_values(grid, key, values)}"
            # Each row has the largest micro-batch that fits, as a user would choose it.
            yield Finding("assumed", text, key=key, is_relevant=key != "batch.micro")
    if options := _propose_algorithms(grid, get_algorithm_times):
        named_keys.add(ALGORITHM_KEY)
        yield from options
    # A key that the table or these findings already cover is not listed again with its effect.
    effects = [effect for effect in effects if effect.assumption.key not in named_keys]
    yield from list_effect_findings(effects, _list_figures(view), grid.select_rows(grid.points))


def _list_figures(view: SweepView) -> list[str]:
    """Return the figures that a sweep is about, as `list_effect_findings` takes them."""
    names = {view.quantity.name, *(limit.quantity.name for limit in view.limits)}
    figures = [] if names == {"peak memory"} else ["time"]
    if view.asks_about_memory():
        figures.append("memory")
    if names & {"cost", "cost budget"}:
        figures.append("cost")
    return figures


def _propose_algorithms(grid: SweepGrid, get_times: GetAlgorithmTimes) -> list[Finding]:
    """Propose custom algorithms for the point that gains most, at the largest size."""
    axis = grid.size_axis
    positions = [each for each, point in grid.points.items() if point.is_feasible]
    if axis and positions:
        largest = max((each[axis.index] for each in positions), key=axis.numbers.__getitem__)
        positions = [each for each in positions if each[axis.index] == largest]
    times = {each: get_times(grid.points[each]) for each in positions}
    gaps = {each: a / b for each, (a, b) in times.items() if a and b}
    if (position := max(gaps, key=gaps.__getitem__, default=None)) is None:
        return []
    options = propose_custom_algorithms(grid.points[position].plan, *times[position])
    return [replace(option, rows=grid.find_rows([position])) for option in options]
