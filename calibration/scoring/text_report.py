"""The text form of the score report: a summary, then each file's worst rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.calibration.scoring.statistics import ErrorStats
from rehearsal.simulator.output.reporting.columns import align_columns
from rehearsal.topologies.units import format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.report import BaselineScore, FileScore, RowScore, ScoreReport

_MAX_LISTED_ROWS = 5
_FILE_HEADER = ("", "rows", "MAPE", "bias", "median", "p90", "worst")
_ROW_HEADER = ("row", "measured", "predicted", "error")


def report_text(report: ScoreReport) -> str:
    """Format the report as text."""
    parts = [_format_file(file, has_rows=report.has_rows) for file in report.files]
    if len(report.files) > 1:
        rows = [(file.file.title, *_error_cells(file.errors)) for file in report.files]
        header = ("held out", *_FILE_HEADER[1:])
        parts.insert(0, "\n".join(align_columns([header, *rows], num_left=1)))
    if regimes := report.regimes_text():
        parts.append(regimes)
    if coverage := report.coverage_text():
        parts.append(coverage)
    if memory := report.memory.text():
        parts.append(memory)
    parts.append(
        f"Error = predicted / measured - 1 ({report.engine} engine); positive means"
        " overestimated. MAPE, median and p90 use absolute errors."
    )
    if report.is_interrupted:
        parts.append("Interrupted: the remaining rows were not scored.")
    return "\n\n".join(parts)


def _format_file(score: FileScore, *, has_rows: bool) -> str:
    lines = [score.file.title, f"  {score.file.path}"]
    if score.file.composed:
        lines.append(f"  summed from parts, not measured end to end: {score.file.composed}")
    table = [_FILE_HEADER, ("held out", *_error_cells(score.errors))]
    if score.fit_errors:
        table.append(("fitted", *_error_cells(score.fit_errors)))
    table += [
        (f"{name}, held out", *_error_cells(errors))
        for name, errors in score.other_errors().items()
    ]
    table += [_baseline_cells(baseline) for baseline in score.baselines]
    lines.append(_format_indented_table(table))
    lines += _format_skip_reasons(score.invalid, "with an invalid plan")
    lines += _format_skip_reasons(score.not_compared, "not compared")
    lines += _format_row_ids(score.false_ooms, "predicted to run out of memory")
    lines += _format_row_ids(score.missed_ooms, "out of memory, but called a safe fit")
    scored = [row for row in score.rows if row.main]
    listed = scored if has_rows else _worst_rows(scored)
    if listed:
        lines.append("  all rows" if has_rows else "  worst held-out rows")
        lines.append(_format_indented_table([_ROW_HEADER, *map(_row_cells, listed)]))
    if has_rows and scored:
        ids = ", ".join(row.row.id for row in _worst_rows(scored))
        lines.append(f"  worst held-out rows: {ids}")
    lines += [f"  {name}: {note}" for name, note in score.file.notes.items()]
    return "\n".join(lines)


def _format_row_ids(rows: Sequence[RowScore], verdict: str) -> list[str]:
    """Return a line with the count and first IDs of `rows`, if there are any."""
    if not rows:
        return []
    names = ", ".join(row.row.id for row in rows[:_MAX_LISTED_ROWS])
    ellipsis = ", ..." if len(rows) > _MAX_LISTED_ROWS else ""
    return [f"  {_format_count(len(rows), 'row')} {verdict}: {names}{ellipsis}"]


def _format_skip_reasons(rows: Sequence[RowScore], verdict: str) -> list[str]:
    """Return lines that explain why the first few of `rows` were not scored."""
    if not rows:
        return []
    lines = [f"  {_format_count(len(rows), 'row')} {verdict}:"]
    lines += [f"    {row.row.id}: {row.reason}" for row in rows[:_MAX_LISTED_ROWS]]
    if len(rows) > _MAX_LISTED_ROWS:
        lines.append(f"    and {len(rows) - _MAX_LISTED_ROWS} more (--rows --json)")
    return lines


def _worst_rows(rows: Iterable[RowScore]) -> list[RowScore]:
    """Return the held-out rows with the largest errors."""
    held_out = [row for row in rows if not row.row.is_fit]
    return sorted(held_out, key=lambda row: -abs(row.main.error if row.main else 0))[
        :_MAX_LISTED_ROWS
    ]


def _error_cells(errors: ErrorStats | None) -> tuple[str, ...]:
    if errors is None:
        return ("0", "-", "-", "-", "-", "-")
    return (
        str(errors.rows),
        _format_percent(errors.mape),
        _format_signed_percent(errors.bias),
        _format_percent(errors.median),
        _format_percent(errors.p90),
        f"{_format_signed_percent(errors.worst)} ({errors.worst_id})",
    )


def _baseline_cells(score: BaselineScore) -> tuple[str, ...]:
    name = score.baseline.name
    if score.errors:
        label = f"{name} {score.fitted_mfu:.3f}" if score.fitted_mfu else name
        return (label, *_error_cells(score.errors))
    num_rows = str(score.baseline.num_rows or "?")
    return (name, num_rows, _format_percent(score.mape), "-", "-", "-", "-")


def _row_cells(score: RowScore) -> tuple[str, ...]:
    assert score.main is not None
    primary = score.main
    suffix = " (fitted)" if score.row.is_fit else ""
    return (
        f"{score.row.id}{suffix}",
        _format_value(primary.measured, primary.quantity),
        _format_value(primary.predicted, primary.quantity),
        _format_signed_percent(primary.error),
    )


def _format_value(value: float, quantity: str) -> str:
    unit = QUANTITIES[quantity]
    if unit == "B":
        return format_memory(value, 4)
    text = format_quantity(value, unit, 4)
    return text if unit == "s" or not quantity.endswith("_per_s") else f"{text} /s"


def _format_percent(value: float) -> str:
    return f"{100 * value:.2f} %"


def _format_signed_percent(value: float) -> str:
    return f"{100 * value:+.2f} %"


def _format_count(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def _format_indented_table(rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"  {line}" for line in align_columns(rows, num_left=1))
