"""The score report, as text and JSON: predictions against measurements, by row and by file."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rehearsal.calibration.score_files.records import (
    QUANTITIES,
    SPEEDUPS,
    Baseline,
    ScoreFile,
    ScoreRow,
)
from rehearsal.calibration.scoring.coverage import (
    IntervalCoverage,
    covered_by_kind,
    format_coverage,
)
from rehearsal.calibration.scoring.markdown_report import report_markdown
from rehearsal.calibration.scoring.memory import MemoryScore, score_memory
from rehearsal.calibration.scoring.predictions import CollectivePrediction, TrainingPrediction
from rehearsal.calibration.scoring.regimes import (
    REGIME_HEADER,
    RegimeAccuracy,
    accuracy_by_regime,
    regime_cells,
)
from rehearsal.calibration.scoring.statistics import ErrorStats, summarize
from rehearsal.simulator.output.reporting.columns import align_columns
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind
from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.topologies.units import format_memory, format_quantity

_MAX_LISTED_ROWS = 5
_FILE_HEADER = ("", "rows", "MAPE", "bias", "median", "p90", "worst")
_ROW_HEADER = ("row", "measured", "predicted", "error")


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The measured and predicted values of one quantity, in SI units."""

    quantity: str
    measured: float
    predicted: float

    @property
    def error(self) -> float:
        """The signed relative error, predicted / measured - 1."""
        return self.predicted / self.measured - 1

    @property
    def time_error(self) -> float | None:
        """Measured / predicted time - 1, or None if this is not a time or a rate."""
        if not is_time_or_rate(self.quantity):
            return None
        is_time = self.quantity.endswith("_time_s")
        return -self.error / (1 + self.error) if is_time else self.error


def is_time_or_rate(quantity: str) -> bool:
    """Return whether a quantity is a time or a rate of a single plan."""
    is_size_or_count = QUANTITIES[quantity] == "B" or quantity == "staleness_mean"
    return not is_size_or_count and quantity not in SPEEDUPS


def timed_quantity(file: ScoreFile, row: ScoreRow) -> str | None:
    """Return the time or rate by which a row is scored, if it has one."""
    candidates = [name for name in QUANTITIES if name in row.measured and is_time_or_rate(name)]
    return file.quantity if file.quantity in candidates else next(iter(candidates), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class RowScore:
    """The comparison of one row with its prediction.

    Fields:
        main: The primary quantity, or None if nothing was compared.
        others: The other measured quantities.
        prediction: None if the plan is invalid.
        interval: The time's prediction interval, with the row's source held out.
        reason: Why nothing was compared, or empty.
    """

    row: ScoreRow
    main: Comparison | None = None
    others: tuple[Comparison, ...] = ()
    prediction: TrainingPrediction | CollectivePrediction | None = None
    interval: Interval | None = None
    reason: str = ""

    @property
    def time_error(self) -> float | None:
        """Measured / predicted time - 1, or None if no time or rate was compared."""
        return self.main.time_error if self.main else None


@dataclass(frozen=True, slots=True, kw_only=True)
class BaselineScore:
    """A baseline's errors on held-out rows.

    A published baseline has only `mape`. A computed one also has `errors` and `fitted_mfu`.
    """

    baseline: Baseline
    mape: float
    errors: ErrorStats | None = None
    fitted_mfu: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FileScore:
    """The scores of one file's rows and baselines. An interrupt truncates `rows`."""

    file: ScoreFile
    rows: tuple[RowScore, ...]
    baselines: tuple[BaselineScore, ...]

    def row_errors(self, *, is_fit: bool) -> list[tuple[str, float]]:
        """Return the (ID, error) pairs of the fitted or of the held-out rows."""
        return [
            (score.row.id, score.main.error)
            for score in self.rows
            if score.main and score.row.is_fit == is_fit
        ]

    @property
    def errors(self) -> ErrorStats | None:
        """The error statistics of the held-out rows."""
        return summarize(self.row_errors(is_fit=False))

    @property
    def fit_errors(self) -> ErrorStats | None:
        """The error statistics of the fitted rows."""
        return summarize(self.row_errors(is_fit=True))

    @property
    def invalid(self) -> list[RowScore]:
        """Rows whose plan is invalid or cannot run."""
        return [score for score in self.rows if score.prediction is None]

    @property
    def not_compared(self) -> list[RowScore]:
        """Rows that ran and were predicted, but have no comparable quantity."""
        return [score for score in self._non_oom_rows if score.prediction and not score.main]

    @property
    def _non_oom_rows(self) -> list[RowScore]:
        return [score for score in self.rows if not score.row.is_oom]

    @property
    def memory(self) -> MemoryScore:
        """The memory verdicts compared with the rows' outcomes."""
        return score_memory([self])

    @property
    def missed_ooms(self) -> list[RowScore]:
        """Rows that ran out of memory, but are predicted to fit safely."""
        return [
            score
            for score in self.rows
            if score.row.is_oom
            and isinstance(score.prediction, TrainingPrediction)
            and score.prediction.verdict == "yes"
        ]

    @property
    def false_ooms(self) -> list[RowScore]:
        """Rows that ran, but are predicted not to fit in memory."""
        return [
            score for score in self._non_oom_rows if score.prediction and not score.prediction.fits
        ]

    def other_errors(self) -> dict[str, ErrorStats]:
        """Return the held-out error statistics of the secondary quantities."""
        errors_by_quantity: dict[str, list[tuple[str, float]]] = {}
        for score in self.rows:
            for comparison in score.others if not score.row.is_fit else ():
                errors_by_quantity.setdefault(comparison.quantity, []).append(
                    (score.row.id, comparison.error)
                )
        return {
            quantity: errors
            for quantity, pairs in errors_by_quantity.items()
            if (errors := summarize(pairs))
        }


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ScoreReport:
    """The scores of all files.

    Fields:
        has_rows: Whether the report lists every row.
        is_interrupted: Whether rows are missing because the user interrupted.
    """

    files: tuple[FileScore, ...]
    engine: Engine
    has_rows: bool
    is_interrupted: bool = False

    @property
    def covered(self) -> Mapping[IntervalKind, IntervalCoverage]:
        """The interval coverage of held-out rows, by kind of prediction."""
        return covered_by_kind(self.files)

    @property
    def memory(self) -> MemoryScore:
        """Memory verdicts and intervals over all files."""
        return score_memory(self.files)

    @property
    def regimes(self) -> Mapping[str, RegimeAccuracy]:
        """Step-time accuracy of transformers, by regime."""
        return accuracy_by_regime(self.files)

    def regimes_text(self) -> str:
        """Format `regimes` as a table, or return "" if it is empty."""
        cells = regime_cells(self.regimes)
        return "\n".join(align_columns([REGIME_HEADER, *cells], num_left=1)) if cells else ""

    def coverage_text(self) -> str:
        """Format `covered` as a table, or return "" if it is empty."""
        return format_coverage(self.covered)

    def text(self) -> str:
        """Format the report as text."""
        return report_text(self)

    def markdown(self) -> str:
        """Format the report as a Markdown page."""
        return report_markdown(self)

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON data. Errors are signed fractions."""
        return report_json(self)


def report_text(report: ScoreReport) -> str:
    """Format the report as text."""
    parts = [_format_file(file, has_rows=report.has_rows) for file in report.files]
    if len(report.files) > 1:
        rows = [(file.file.title, *_error_cells(file.errors)) for file in report.files]
        header = ("held out", *_FILE_HEADER[1:])
        parts.insert(0, "\n".join(align_columns([header, *rows], num_left=1)))
    parts += filter(None, (report.regimes_text(), report.coverage_text(), report.memory.text()))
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
    held_out.sort(key=lambda row: -abs(row.main.error if row.main else 0))
    return held_out[:_MAX_LISTED_ROWS]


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


def report_json(report: ScoreReport) -> dict[str, Any]:
    """Return the report as JSON data. Errors are signed fractions."""
    content: dict[str, Any] = {
        "engine": report.engine,
        "files": [_file_json(file, has_rows=report.has_rows) for file in report.files],
        "regimes": {name: accuracy._asdict() for name, accuracy in report.regimes.items()},
        "intervals": {
            kind: {"rows": coverage.rows, "inside": coverage.inside}
            for kind, coverage in report.covered.items()
        },
        "memory": asdict(report.memory),
    }
    if report.is_interrupted:
        content["interrupted"] = True
    return content


def _file_json(score: FileScore, *, has_rows: bool) -> dict[str, Any]:
    errors, fit_errors = score.errors, score.fit_errors
    content: dict[str, Any] = {
        "file": score.file.path,
        "title": score.file.title,
        "rows": len(score.rows),
        "fit_rows": sum(row.row.is_fit for row in score.rows),
        "scored_rows": errors.rows if errors else 0,
        "invalid_rows": len(score.invalid),
        "out_of_memory_rows": len(score.false_ooms),
        "memory": asdict(score.memory),
        **_errors_json(errors),
        "fit": _errors_json(fit_errors) if fit_errors else None,
        "quantities": {
            name: _errors_json(quantity_errors)
            for name, quantity_errors in score.other_errors().items()
        },
        "baselines": {baseline.baseline.name: baseline.mape for baseline in score.baselines},
        "baseline_details": {
            baseline.baseline.name: _baseline_json(baseline) for baseline in score.baselines
        },
        "invalid": [
            {"id": row_score.row.id, "reason": row_score.reason} for row_score in score.invalid
        ],
        "notes": dict(score.file.notes),
        "composed": score.file.composed,
    }
    if has_rows:
        content["rows_detail"] = [_row_json(row) for row in score.rows]
    return content


def _errors_json(errors: ErrorStats | None) -> dict[str, Any]:
    if errors is None:
        return dict.fromkeys(("mape", "bias", "median", "p90", "worst"))
    return {
        "mape": errors.mape,
        "bias": errors.bias,
        "median": errors.median,
        "p90": errors.p90,
        "worst": {"id": errors.worst_id, "error": errors.worst},
    }


def _baseline_json(score: BaselineScore) -> dict[str, Any]:
    content: dict[str, Any] = {
        "mape": score.mape,
        "rows": score.errors.rows if score.errors else score.baseline.num_rows,
        "source": score.baseline.source,
        "computed": bool(score.baseline.compute),
    }
    if score.errors:
        content |= _errors_json(score.errors)
        content["constant"] = score.fitted_mfu
    return content


def _row_json(score: RowScore) -> dict[str, Any]:
    primary = score.main
    status = "scored" if primary else "not compared" if score.prediction else "invalid"
    if score.row.is_oom and score.prediction:
        status = "out of memory"
    content: dict[str, Any] = {
        "id": score.row.id,
        "measured": primary.measured if primary else None,
        "predicted": primary.predicted if primary else None,
        "error": primary.error if primary else None,
        "quantity": primary.quantity if primary else None,
        "fit": score.row.is_fit,
        "status": status,
    }
    if score.prediction:
        content["fits_memory"] = score.prediction.fits
    if isinstance(score.prediction, TrainingPrediction):
        content["memory_verdict"] = score.prediction.verdict
        content["world_size"] = score.prediction.world_size
        content["predicted_mfu"] = score.prediction.mfu
    if score.others:
        content["others"] = {
            comparison.quantity: {
                "measured": comparison.measured,
                "predicted": comparison.predicted,
                "error": comparison.error,
            }
            for comparison in score.others
        }
    if score.reason:
        content["reason"] = score.reason
    return content
