"""The duration, cost and goodput of sweep points, as columns, table cells and sentences."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.difference_error import difference_error, is_within_error
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    RunFigures,
    SweepPoint,
    format_settings,
)
from rehearsal.topologies.units import format_dollars, format_duration, format_quantity

_MAX_NAMED_EQUALS = 3
_SUPERLATIVES = {"duration_s": "Shortest run", "cost_usd": "Cheapest run"}


def get_run(point: SweepPoint) -> RunFigures | None:
    """Return the figures of a point's whole run; None without `[run]` or a prediction."""
    return point.measures.run if point.measures else None


def build_verdict_columns(metrics: PointMetrics | None, *, has_run: bool) -> dict[str, Any]:
    """Return the columns that end every row: verdicts, the figures of `[run]`, and the noise."""
    columns: dict[str, Any] = {
        "fits": metrics and metrics.memory_verdict,
        "has_measured_rates": metrics and metrics.has_measured_rates,
    }
    run = (metrics and metrics.run) or RunFigures()
    columns |= run._asdict() if has_run else {}
    columns["cross_site_bytes"] = metrics and metrics.cross_site_bytes
    return columns | {"standard_error_s": metrics and metrics.standard_error_s}


def format_standard_error(metrics: PointMetrics | None) -> str:
    """Format the standard error as a share of the step time; empty if it was not estimated."""
    if metrics is None or metrics.standard_error_s is None:
        return ""
    return f"{metrics.standard_error_s / metrics.step_time_s:.1%}"


def format_run_cells(metrics: PointMetrics, *, energy: bool = False) -> dict[str, str]:
    """Return the table cells of a whole run, by heading."""
    run = metrics.run or RunFigures()
    cells = dict.fromkeys(("duration", "cost", "goodput", *["energy"] * energy), "-")
    cells |= {"fits": metrics.memory_verdict, "90 % interval": "-"}
    if run.duration_s is None:
        return cells | {"duration": "endless"}
    cells["duration"] = format_duration(run.duration_s)
    cells["cost"] = "no price" if run.cost_usd is None else format_dollars(run.cost_usd)
    cells["goodput"] = f"{run.goodput:.1%}"
    if energy:
        cells["energy"] = format_quantity(run.energy_j, "J") if run.energy_j else "unknown"
    if run.duration_low_s and run.duration_high_s:
        bounds = (run.duration_low_s, run.duration_high_s)
        cells["90 % interval"] = " … ".join(map(format_duration, bounds))
    return cells


def format_run_table(
    rows: Sequence[Mapping[str, str]], width: int, num_labels: int = 1
) -> list[str]:
    """Align rows as text. Columns that do not fit continue below, after the label columns."""
    if not rows:
        return []

    def align(headings: Sequence[str]) -> list[str]:
        cells = ([row[heading] for heading in headings] for row in rows)
        return align_columns([headings, *cells], num_left=0)

    labels, headings = list(rows[0])[:num_labels], list(rows[0])[num_labels:]
    blocks = [[*labels, headings[0]]]
    for heading in headings[1:]:
        if max(map(len, align([*blocks[-1], heading]))) > width:
            blocks.append([*labels])
        blocks[-1].append(heading)
    return [line for block in blocks for line in ("", *align(block))][1:]


def describe_run(metrics: PointMetrics) -> str:
    """Describe a run, such as `47.2 d, $1,200,000, goodput 96.1%`."""
    cells = format_run_cells(metrics)
    if metrics.run is None or metrics.run.duration_s is None:
        return "the run never ends"
    return f"{cells['duration']}, {cells['cost']}, goodput {cells['goodput']}"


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
        equals = [
            format_settings(point.settings)
            for value, point in others
            if is_within_error(value, lowest, difference_error(best, point))
        ]
        if equals:
            num_unnamed = len(equals) - _MAX_NAMED_EQUALS
            line += f"; equal within the model's error: {' | '.join(equals[:_MAX_NAMED_EQUALS])}"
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
    assert point.measures
    return f"{format_settings(point.settings)} ({describe_run(point.measures)})"
