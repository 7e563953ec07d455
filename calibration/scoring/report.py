"""Report predicted against measured values, per measurement and file, as text or JSON."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from rehearsal.calibration.score_files.records import (
    QUANTITIES,
)
from rehearsal.calibration.scoring.accuracy_by_workload import (
    ACCURACY_TABLE_HEADER,
    RegimeAccuracy,
    accuracy_by_regime,
    format_accuracy_rows,
)
from rehearsal.calibration.scoring.coverage import (
    IntervalCoverage,
    covered_by_kind,
    format_coverage,
)
from rehearsal.calibration.scoring.error_statistics import ErrorStats
from rehearsal.calibration.scoring.file_scores import (
    BaselineScore,
    FileScore,
    exceeded_bounds,
    group_errors,
)
from rehearsal.calibration.scoring.markdown_report import format_markdown_report
from rehearsal.calibration.scoring.memory_accuracy import MemoryScore, score_memory
from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.calibration.scoring.row_scores import RowScore
from rehearsal.calibration.scoring.score_findings import MAX_LISTED_ROWS, iter_file_findings
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.output.findings.as_text import format_findings
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.units import format_memory, format_quantity

_FILE_HEADER = ("", "rows", "MAPE", "bias", "median", "p90", "worst")
_ROW_HEADER = ("row", "measured", "predicted", "error")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ScoreReport:
    """The prediction errors for all score files, with text, Markdown and JSON output.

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
        """How well out-of-memory outcomes and peak memory were predicted over all files."""
        return score_memory([row for file in self.files for row in file.rows])

    @property
    def regimes(self) -> Mapping[str, RegimeAccuracy]:
        """Step-time accuracy of transformer runs, by class of workload."""
        return accuracy_by_regime(self.files)

    def regimes_text(self) -> str:
        """Format step-time accuracy by class of workload as a table; "" if there is none."""
        cells = format_accuracy_rows(self.regimes)
        return (
            "\n".join(align_columns([ACCURACY_TABLE_HEADER, *cells], num_left=1)) if cells else ""
        )

    def coverage_text(self) -> str:
        """Format the coverage of the prediction intervals as a table; "" if there is none."""
        return format_coverage(self.covered)

    def text(self) -> str:
        """Format the report as text."""
        sections = [_format_file(file, has_rows=self.has_rows) for file in self.files]
        if len(self.files) > 1:
            summary_rows = [_format_errors(file.file.title, file.errors) for file in self.files]
            header = ("held out", *_FILE_HEADER[1:])
            sections.insert(0, "\n".join(align_columns([header, *summary_rows], num_left=1)))
        sections += filter(None, (self.regimes_text(), self.coverage_text(), self.memory.text()))
        sections.append(format_findings(self._list_own_findings()))
        return "\n\n".join(sections)

    @property
    def findings(self) -> Findings:
        """The verdict, warnings and notes of each file, whose path is their `where`."""
        findings = [
            replace(finding, where=file.file.path)
            for file in self.files
            for finding in iter_file_findings(file)
        ]
        return Findings(merge_findings([*findings, *self._list_own_findings()]))

    def _list_own_findings(self) -> list[Finding]:
        legend = Finding(
            "legend",
            f"error = predicted / measured - 1 ({self.engine} engine), so positive means"
            " overestimated; MAPE, median and p90 use absolute errors",
        )
        if not self.is_interrupted:
            return [legend]
        return [Finding("incomplete", "interrupted: the remaining rows were not scored"), legend]

    def markdown(self) -> str:
        """Format the report as a Markdown page."""
        return format_markdown_report(self.files, self.engine)

    def to_json(self) -> dict[str, Any]:
        """Return the report as JSON data. Errors are signed fractions."""
        content: dict[str, Any] = {
            "engine": self.engine,
            "files": [_file_score_to_json(file, has_rows=self.has_rows) for file in self.files],
            "regimes": {name: accuracy._asdict() for name, accuracy in self.regimes.items()},
            "intervals": {
                kind: {"rows": coverage.rows, "inside": coverage.inside}
                for kind, coverage in self.covered.items()
            },
            "memory": asdict(self.memory),
            "findings": self.findings.to_json(),
        }
        if self.is_interrupted:
            content["interrupted"] = True
        return content


def _format_file(file_score: FileScore, *, has_rows: bool) -> str:
    # The first table has the error statistics, by subset of rows and by baseline.
    table_rows = [_FILE_HEADER, _format_errors("held out", file_score.errors)]
    if file_score.fit_errors:
        table_rows.append(_format_errors("fitted", file_score.fit_errors))
    table_rows += [
        _format_errors(f"{name}, held out", errors)
        for name, errors in file_score.other_errors().items()
    ]
    table_rows += [
        _format_errors(f"{group}, all rows", errors)
        for group, errors in group_errors(file_score).items()
    ]
    table_rows += [_format_baseline_row(baseline) for baseline in file_score.baselines]
    lines = [_format_indented_table(table_rows)]

    # The second table has single rows: all of them, or only the worst.
    scored = [row for row in file_score.rows if row.main]
    listed = scored if has_rows else _worst_rows(scored)
    if listed:
        lines.append("  all rows" if has_rows else "  worst held-out rows")
        lines.append(_format_indented_table([_ROW_HEADER, *map(_format_comparison_row, listed)]))
    if has_rows and scored:
        ids = ", ".join(row.row.id for row in _worst_rows(scored))
        lines.append(f"  worst held-out rows: {ids}")
    title = f"{file_score.file.title}\n  {file_score.file.path}"
    return frame_report("\n".join(lines), iter_file_findings(file_score), title)


def _worst_rows(rows: Iterable[RowScore]) -> list[RowScore]:
    """Return the held-out rows with the largest errors."""
    held_out = [row for row in rows if not row.row.is_fit]
    held_out.sort(key=lambda row: -abs(row.main.error if row.main else 0))
    return held_out[:MAX_LISTED_ROWS]


def _format_errors(label: str, errors: ErrorStats | None) -> tuple[str, ...]:
    """Format a table row under `_FILE_HEADER`."""
    if errors is None:
        return (label, "0", "-", "-", "-", "-", "-")
    return (
        label,
        str(errors.rows),
        _format_percent(errors.mape),
        _format_signed_percent(errors.bias),
        _format_percent(errors.median),
        _format_percent(errors.p90),
        f"{_format_signed_percent(errors.worst)} ({errors.worst_id})",
    )


def _format_baseline_row(score: BaselineScore) -> tuple[str, ...]:
    name = score.baseline.name
    if score.errors:
        label = f"{name} {score.fitted_mfu:.3f}" if score.fitted_mfu else name
        return _format_errors(label, score.errors)
    num_rows = str(score.baseline.num_rows or "?")
    return (name, num_rows, _format_percent(score.mape), "-", "-", "-", "-")


def _format_comparison_row(score: RowScore) -> tuple[str, ...]:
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


def _format_indented_table(rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"  {line}" for line in align_columns(rows, num_left=1))


def _file_score_to_json(file_score: FileScore, *, has_rows: bool) -> dict[str, Any]:
    errors = file_score.errors
    fit_errors = file_score.fit_errors
    content: dict[str, Any] = {
        "file": file_score.file.path,
        "title": file_score.file.title,
        "rows": len(file_score.rows),
        "fit_rows": sum(row.row.is_fit for row in file_score.rows),
        "scored_rows": errors.rows if errors else 0,
        "invalid_rows": len(file_score.invalid),
        "out_of_memory_rows": len(file_score.false_ooms),
        "memory": asdict(file_score.memory),
        **_error_stats_to_json(errors),
        "fit": _error_stats_to_json(fit_errors) if fit_errors else None,
        "quantities": {
            name: _error_stats_to_json(quantity_errors)
            for name, quantity_errors in file_score.other_errors().items()
        },
        "baselines": {baseline.baseline.name: baseline.mape for baseline in file_score.baselines},
        "baseline_details": {
            baseline.baseline.name: _baseline_score_to_json(baseline)
            for baseline in file_score.baselines
        },
        "invalid": [
            {"id": row_score.row.id, "reason": row_score.reason} for row_score in file_score.invalid
        ],
        "notes": dict(file_score.file.notes),
        "fitted_constants": file_score.file.fitted_constants,
        "composed": file_score.file.composed,
        "groups": {
            group: {"rows": stats.rows, **_error_stats_to_json(stats)}
            for group, stats in group_errors(file_score).items()
        },
        "exceeded_bounds": exceeded_bounds(file_score),
    }
    if has_rows:
        content["rows_detail"] = [_row_score_to_json(row) for row in file_score.rows]
    return content


def _error_stats_to_json(errors: ErrorStats | None) -> dict[str, Any]:
    if errors is None:
        return dict.fromkeys(("mape", "bias", "median", "p90", "worst"))
    return {
        "mape": errors.mape,
        "bias": errors.bias,
        "median": errors.median,
        "p90": errors.p90,
        "worst": {"id": errors.worst_id, "error": errors.worst},
    }


def _baseline_score_to_json(score: BaselineScore) -> dict[str, Any]:
    content: dict[str, Any] = {
        "mape": score.mape,
        "rows": score.errors.rows if score.errors else score.baseline.num_rows,
        "source": score.baseline.source,
        "computed": bool(score.baseline.compute),
    }
    if score.errors:
        content |= _error_stats_to_json(score.errors)
        content["constant"] = score.fitted_mfu
    return content


def _row_score_to_json(score: RowScore) -> dict[str, Any]:
    primary = score.main
    if score.row.is_oom and score.prediction:
        status = "out of memory"
    elif primary:
        status = "scored"
    elif score.prediction:
        status = "not compared"
    else:
        status = "invalid"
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
