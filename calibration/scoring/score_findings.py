"""What the scores of one file say besides its tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rehearsal.calibration.scoring.file_scores import FileScore, exceeded_bounds
from rehearsal.calibration.scoring.row_scores import RowScore
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize

MAX_LISTED_ROWS = 5


def iter_file_findings(score: FileScore) -> Iterator[Finding]:
    """Yield a file's typical error, the limits of that figure, and the rows that it lacks."""
    file = score.file
    yield _judge_errors(score)
    if file.composed:
        yield Finding("warning", f"summed from parts, not measured end to end: {file.composed}")
    if names := ", ".join(file.fitted_constants):
        text = f"a fit, not a test: no row is held out of {names}, which these runs set"
        yield Finding("warning", text)
    for text in exceeded_bounds(score):
        yield Finding("warning", "an error is above its bound", details=(text,))
    if score.invalid:
        yield _explain_skipped("invalid", score.invalid, "with an invalid plan")
    if score.not_compared:
        yield _explain_skipped("warning", score.not_compared, "not compared")
    if score.false_ooms:
        yield _name_wrong_verdicts(score.false_ooms, "predicted to run out of memory")
    if score.missed_ooms:
        yield _name_wrong_verdicts(score.missed_ooms, "out of memory, but called a safe fit")
    for name, note in file.notes.items():
        yield Finding("note", f"{name}: {note}")


def _judge_errors(score: FileScore) -> Finding:
    errors = score.errors
    if errors is None:
        return Finding("verdict", "no held-out row has an error")
    noun = "fitted row" if score.file.fitted_constants else "held-out row"
    text = (
        f"on {pluralize(errors.rows, noun)}, the median error is"
        f" {100 * errors.median:.1f} %, and the bias {100 * errors.bias:+.1f} %"
    )
    return Finding("verdict", text, figures={"median": errors.median, "bias": errors.bias})


def _name_wrong_verdicts(rows: Sequence[RowScore], verdict: str) -> Finding:
    names = [row.row.id for row in rows[:MAX_LISTED_ROWS]]
    if len(rows) > MAX_LISTED_ROWS:
        names.append("...")
    text = f"{pluralize(len(rows), 'row')} {verdict}: {', '.join(names)}"
    return Finding("memory", text, figures={"rows": len(rows)})


def _explain_skipped(kind: str, rows: Sequence[RowScore], verdict: str) -> Finding:
    details = [f"{row.row.id}: {row.reason}" for row in rows[:MAX_LISTED_ROWS]]
    if len(rows) > MAX_LISTED_ROWS:
        details.append(f"and {len(rows) - MAX_LISTED_ROWS} more (--rows --json)")
    text = f"{pluralize(len(rows), 'row')} {verdict}"
    return Finding(kind, text, figures={"rows": len(rows)}, details=tuple(details))
