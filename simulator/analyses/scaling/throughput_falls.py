"""Say where more GPUs are slower, in a sweep of several curves over the job's size.

A table of step times hides such a fall under weak scaling, and a curve that later makes up for it
has no scaling limit.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import NamedTuple

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD
from rehearsal.simulator.analyses.scaling.grid_table import list_rows
from rehearsal.simulator.analyses.scaling.quantities import SPEEDS
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    SizeIncrease,
    find_scaling_limit,
    size_increases,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepAxis, SweepGrid
from rehearsal.simulator.analyses.scaling.sweep_view import SweepView
from rehearsal.simulator.analyses.scaling.thresholds.labels import KNEE_HEADING
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.sweeping.points import are_comparable
from rehearsal.simulator.prediction.sweeping.ratio_range import format_ratio
from rehearsal.units import Ratio

_MAX_NAMED_CURVES = 4


class _Fall(NamedTuple):
    """The steepest fall of one curve.

    Fields:
        gain: The throughput at `after` ÷ that at `before`.
        is_beyond_limit: Whether the curve has stopped paying by then.
    """

    before: Position
    after: Position
    gain: Ratio
    is_beyond_limit: bool


def list_fall_findings(view: SweepView, headings: Container[str]) -> list[Finding]:
    """Return a note for each step in size at which curves have their steepest fall.

    Args:
        headings: Those of the table, which may already say that a curve has stopped paying.
    """
    grid = view.grid
    size = grid.size_axis
    if not size or len(grid.axes) < 2 or view.quantity.name not in SPEEDS:
        return []
    groups: dict[tuple[str, str, bool], list[_Fall]] = {}
    for fall in _iter_falls(grid, size):
        is_marked = fall.is_beyond_limit and KNEE_HEADING in headings
        step = fall.before[size.index], fall.after[size.index]
        groups.setdefault((*step, is_marked), []).append(fall)
    return [
        _build_note(grid, size, falls, is_relevant=not is_marked)
        for (*_, is_marked), falls in groups.items()
    ]


def _iter_falls(grid: SweepGrid, size: SweepAxis) -> Iterator[_Fall]:
    others = [axis for axis in grid.axes if axis is not size]
    for curve in list_rows(grid, others).values():
        points = [*grid.get_line(size, curve).values()]
        steepest = min(size_increases(points), key=lambda increase: increase.gain, default=None)
        if steepest is None or steepest.gain * MIN_LEAD > 1 or not are_comparable(points):
            continue
        limit = find_scaling_limit(points)
        is_beyond_limit = limit is not None and _get_size(limit) <= _get_size(steepest)
        before = grid.locate(steepest.before)
        yield _Fall(before, grid.locate(steepest.after), steepest.gain, is_beyond_limit)


def _get_size(increase: SizeIncrease) -> int:
    return increase.before.devices or 0


def _build_note(
    grid: SweepGrid, size: SweepAxis, falls: list[_Fall], *, is_relevant: bool
) -> Finding:
    """State the worst of some falls between the same two sizes, and name the other curves."""
    worst, *milder = sorted(falls, key=lambda fall: fall.gain)
    before = grid.describe(worst.before, [size])
    after = grid.describe(worst.after, [size])
    ratio = 1 / worst.gain
    others = [axis for axis in grid.axes if axis is not size]
    names = [grid.name_on(fall.after, others) for fall in milder]
    if len(names) > _MAX_NAMED_CURVES + 1:
        names[_MAX_NAMED_CURVES:] = [f"and {len(names) - _MAX_NAMED_CURVES} more curves"]
    return Finding(
        "note",
        f"the throughput falls by a factor of {format_ratio(ratio)} from {before} to {after}",
        key=size.keys[0],
        rows=grid.find_rows(fall.after for fall in (worst, *milder)),
        where=grid.name_on(worst.after, others),
        figures={"ratio": ratio},
        details=(f"it falls less with {'; '.join(names)}",) if names else (),
        is_relevant=is_relevant,
    )
