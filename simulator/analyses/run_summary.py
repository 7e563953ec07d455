"""The duration, cost and goodput of sweep points, in words."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rehearsal.simulator.analyses.point_columns import (
    COST,
    COST_INTERVAL,
    DURATION,
    DURATION_INTERVAL,
    GOODPUT,
    INTERVAL_HEADING,
)
from rehearsal.simulator.analyses.ratio_range import is_too_close
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    format_settings,
    get_run,
)

_MAX_NAMED_EQUALS = 3
_SUPERLATIVES = {"duration_s": "Shortest run", "cost_usd": "Cheapest run"}


def describe_run(point: SweepPoint) -> str:
    """Describe a point's run, such as `47.2 d, $1,200,000, goodput 96.1%`."""
    if DURATION.get(point) is None:
        return "the run never ends"
    duration, cost, goodput = (column.format_cell(point) for column in (DURATION, COST, GOODPUT))
    return f"{duration}, {cost}, goodput {goodput}"


def describe_run_interval(point: SweepPoint, *, of_cost: bool = False) -> str:
    """State the prediction interval of a run's duration or, if asked and known, of its cost."""
    column = COST_INTERVAL if of_cost and COST_INTERVAL.get(point) else DURATION_INTERVAL
    return f"{INTERVAL_HEADING}: {column.format_cell(point, 'unknown')}"


def format_run_notes(points: Iterable[SweepPoint]) -> list[str]:
    """Return one sentence for each reason why a duration or cost is missing."""
    notes = dict.fromkeys(run.run_note for run in map(get_run, points) if run and run.run_note)
    return [f"{note[0].upper()}{note[1:]}." for note in notes]


def format_run_conclusion(points: Sequence[SweepPoint]) -> list[str]:
    """Name the shortest, cheapest and longest runs of a sweep, and what is missing."""
    lines = []
    for figure, superlative in _SUPERLATIVES.items():
        ranked = _rank_by_figure(points, figure)
        if not ranked:
            continue
        (lowest, best), *others = ranked
        line = f"{superlative}: {_describe_point(best)}"
        line += f"; {describe_run_interval(best, of_cost=figure == 'cost_usd')}"
        equals = [
            format_settings(point.settings)
            for value, point in others
            if is_too_close(best, point, lowest, value)
        ]
        if equals:
            num_unnamed = len(equals) - _MAX_NAMED_EQUALS
            line += f"; too close to call: {' | '.join(equals[:_MAX_NAMED_EQUALS])}"
            line += f" and {num_unnamed} more" if num_unnamed > 0 else ""
        lines.append(f"{line}.")
        if figure == "duration_s" and len(others) > len(equals):
            lines.append(f"Longest run: {_describe_point(others[-1][1])}.")
    return [*lines, *format_run_notes(points)]


def _rank_by_figure(points: Sequence[SweepPoint], figure: str) -> list[tuple[float, SweepPoint]]:
    """Return the feasible points that have a field of `RunFigures`, with it, lowest first."""
    pairs = ((getattr(get_run(point), figure, None), point) for point in points)
    known = [(value, point) for value, point in pairs if value is not None and point.is_feasible]
    return sorted(known, key=lambda pair: pair[0])


def _describe_point(point: SweepPoint) -> str:
    return f"{format_settings(point.settings)} ({describe_run(point)})"
