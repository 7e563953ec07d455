"""The score report as text: one line a file, then each file's worst rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.calibration.scoring.statistics import Errors
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.topologies.units import format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.scores import BaselineScore, FileScore, RowScore, ScoreReport

_WORST = 5
_HEADING = ("", "rows", "MAPE", "bias", "median", "p90", "worst")
_ROW_HEADING = ("row", "measured", "predicted", "error")


def report_text(report: ScoreReport) -> str:
    """Report as text."""
    parts = [_file_text(file, has_rows=report.has_rows) for file in report.files]
    if len(report.files) > 1:
        rows = [(file.file.title, *_cells(file.errors)) for file in report.files]
        heading = ("held out", *_HEADING[1:])
        parts.insert(0, "\n".join(aligned([heading, *rows], num_left=1)))
    if regimes := report.regimes_text():
        parts.append(regimes)
    if covered := report.coverage_text():
        parts.append(covered)
    if memory := report.memory.text():
        parts.append(memory)
    parts.append(
        f"Error = predicted / measured - 1 ({report.engine} engine); positive means"
        " overestimated. MAPE, median and p90 use absolute errors."
    )
    if report.is_interrupted:
        parts.append("Interrupted: the remaining rows were not scored.")
    return "\n\n".join(parts)


def _file_text(score: FileScore, *, has_rows: bool) -> str:
    lines = [score.file.title, f"  {score.file.path}"]
    if score.file.composed:
        lines.append(f"  summed from parts, not measured end to end: {score.file.composed}")
    table = [_HEADING, ("held out", *_cells(score.errors))]
    if score.fit_errors:
        table.append(("fitted", *_cells(score.fit_errors)))
    table += [
        (f"{name}, held out", *_cells(errors)) for name, errors in score.other_errors().items()
    ]
    table += [_baseline_cells(baseline) for baseline in score.baselines]
    lines.append(_indented(table))
    lines += _reasons(score.invalid, "with an invalid plan")
    lines += _reasons(score.not_compared, "not compared")
    lines += _named(score.too_large, "predicted to run out of memory")
    lines += _named(score.called_safe, "out of memory, but called a safe fit")
    scored = [row for row in score.rows if row.main]
    shown = scored if has_rows else _worst(scored)
    if shown:
        lines.append("  all rows" if has_rows else "  worst held-out rows")
        lines.append(_indented([_ROW_HEADING, *map(_row_cells, shown)]))
    if has_rows and scored:
        ids = ", ".join(row.row.id for row in _worst(scored))
        lines.append(f"  worst held-out rows: {ids}")
    lines += [f"  {name}: {note}" for name, note in score.file.notes.items()]
    return "\n".join(lines)


def _named(rows: Sequence[RowScore], verdict: str) -> list[str]:
    """A line that counts some rows and names the first; none if there are none."""
    if not rows:
        return []
    names = ", ".join(row.row.id for row in rows[:_WORST])
    more = ", ..." if len(rows) > _WORST else ""
    return [f"  {_count(len(rows), 'row')} {verdict}: {names}{more}"]


def _reasons(rows: Sequence[RowScore], verdict: str) -> list[str]:
    """Reasons why rows have no error; a few of them where there are many."""
    if not rows:
        return []
    lines = [f"  {_count(len(rows), 'row')} {verdict}:"]
    lines += [f"    {row.row.id}: {row.reason}" for row in rows[:_WORST]]
    if len(rows) > _WORST:
        lines.append(f"    and {len(rows) - _WORST} more (--rows --json)")
    return lines


def _worst(rows: Iterable[RowScore]) -> list[RowScore]:
    """Five rows outside the fit with the largest errors."""
    outside = [row for row in rows if not row.row.is_fit]
    return sorted(outside, key=lambda r: -abs(r.main.error if r.main else 0))[:_WORST]


def _cells(errors: Errors | None) -> tuple[str, ...]:
    if errors is None:
        return ("0", "-", "-", "-", "-", "-")
    return (
        str(errors.rows),
        _percent(errors.mape),
        _signed(errors.bias),
        _percent(errors.median),
        _percent(errors.p90),
        f"{_signed(errors.worst)} ({errors.worst_id})",
    )


def _baseline_cells(score: BaselineScore) -> tuple[str, ...]:
    name = score.baseline.name
    if score.errors:
        label = f"{name} {score.constant:.3f}" if score.constant else name
        return (label, *_cells(score.errors))
    rows = str(score.baseline.rows or "?")
    return (name, rows, _percent(score.mape), "-", "-", "-", "-")


def _row_cells(score: RowScore) -> tuple[str, ...]:
    assert score.main is not None
    main = score.main
    mark = " (fitted)" if score.row.is_fit else ""
    return (
        f"{score.row.id}{mark}",
        _value(main.measured, main.quantity),
        _value(main.predicted, main.quantity),
        _signed(main.error),
    )


def _value(value: float, quantity: str) -> str:
    unit = QUANTITIES[quantity]
    if unit == "B":
        return format_memory(value, 4)
    text = format_quantity(value, unit, 4)
    return text if unit == "s" or not quantity.endswith("_per_s") else f"{text} /s"


def _percent(value: float) -> str:
    return f"{100 * value:.2f} %"


def _signed(value: float) -> str:
    return f"{100 * value:+.2f} %"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _indented(rows: Sequence[Sequence[str]]) -> str:
    """Rows as indented columns, the first to the left."""
    return "\n".join(f"  {line}" for line in aligned(rows, num_left=1))
