"""The answer of a sweep over sizes and layouts: which is fastest, and what limits each."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.analyses.point_columns import MEMORY
from rehearsal.simulator.analyses.scaling.answers.pairs import MAX_TIE, compare_rows
from rehearsal.simulator.analyses.scaling.answers.reasons import explain_lead, explain_row
from rehearsal.simulator.analyses.scaling.curve_limits import explain_limit, find_curve_limit
from rehearsal.simulator.analyses.scaling.quantities import THROUGHPUT, Quantity
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.findings import Finding


def compare_layouts(grid: SweepGrid, quantity: Quantity, baselines: Baselines) -> list[Finding]:
    """Say which kind is fastest at which sizes and what limits each, for each other setting.

    If the quantity is the peak memory, say instead which kind needs the least.
    """
    others = [axis for axis in grid.axes if axis not in (grid.layout_axis, grid.size_axis)]
    ranking = quantity if quantity.column is MEMORY else THROUGHPUT
    findings: list[Finding] = []
    for position, *_ in grid.group(others).values():
        findings += _iter_panel(grid, ranking, position, others)
        assert grid.layout_axis
        for label in grid.layout_axis.phrases:
            curve = grid.layout_axis.move(position, label)
            if ranking is THROUGHPUT and (limit := find_curve_limit(grid, curve, baselines)):
                findings.append(explain_limit(grid, limit))
    return findings


def _iter_panel(
    grid: SweepGrid, quantity: Quantity, panel: Position, others: Sequence[SweepAxis]
) -> Iterator[Finding]:
    """Yield the best kinds over each span of sizes, and their lead at the largest size."""
    kinds = grid.layout_axis
    size = grid.size_axis
    assert kinds and size  # noqa: PT018 - narrows types
    scope = f"with {grid.describe(panel, others)}, " if others else ""
    ranked = {label: _rank_kinds(grid, quantity, size.move(panel, label)) for label in size.phrases}
    # One GPU has no parallelism.
    ranked = {k: row for k, row in ranked.items() if row and grid.points[row[0]].devices != 1}
    if not ranked:
        yield Finding("verdict", f"{scope}no kind runs on more than one GPU")
        return
    winners = {label: _select_ties(grid, quantity, row) for label, row in ranked.items()}
    for labels, span in groupby(winners, key=winners.__getitem__):
        sizes = [*span]
        names = join_names([kinds.phrases[label] for label in labels], "and")
        rows = [size.move(kinds.move(panel, kind), each) for each in sizes for kind in labels]
        yield Finding(
            "best",
            f"{scope}{names} {'tie ' if labels[1:] else ''}on {_name_span(size, sizes)}",
            rows=grid.find_rows(rows),
            **grid.propose(ranked[sizes[-1]][0]),
        )
    label, (best, *rivals) = [*ranked.items()][-1]
    rivals = [each for each in rivals if each[kinds.index] not in winners[label]]
    if not rivals:
        yield explain_row(grid, quantity, best)
        return
    place = f"{scope}on {size.phrases[label]}"
    comparison = compare_rows(grid, quantity, (best, rivals[0]), [kinds], place=place)
    # Behind a tie, the next kind is no runner-up.
    yield replace(comparison, is_relevant=len(winners[label]) == 1)
    yield explain_lead(grid, quantity, best, rivals[0])


def _rank_kinds(grid: SweepGrid, quantity: Quantity, position: Position) -> list[Position]:
    """Return the positions of the kinds at one size, the best first."""
    assert grid.layout_axis
    values = _get_values(grid, quantity, position)
    labels = sorted(values, key=values.__getitem__, reverse=quantity.best == "highest")
    return [grid.layout_axis.move(position, label) for label in labels]


def _get_values(grid: SweepGrid, quantity: Quantity, position: Position) -> Mapping[str, float]:
    assert grid.layout_axis
    line = grid.get_line(grid.layout_axis, position)
    return {label: value for label, point in line.items() if (value := quantity.get(point))}


def _select_ties(grid: SweepGrid, quantity: Quantity, ranked: Sequence[Position]) -> list[str]:
    """Return the labels of the kinds that tie with the first of some, in the order of the sweep."""
    assert grid.layout_axis
    best = grid.points[ranked[0]]
    line = grid.get_line(grid.layout_axis, ranked[0])
    labels = _get_values(grid, quantity, ranked[0])
    return [label for label in labels if quantity.measure_spread([best, line[label]]) <= MAX_TIE]


def _name_span(size: SweepAxis, labels: Sequence[str]) -> str:
    if len(labels) == 1:
        return size.phrases[labels[0]]
    if len(size.keys) > 1:
        return f"{size.phrases[labels[0]]} to {size.phrases[labels[-1]]}"
    return size.name_value(f"{labels[0]} to {labels[-1]}")
