"""The JSON form of the score report, which `simulate score --json` prints."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.calibration.scoring.statistics import ErrorStats

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.report import BaselineScore, FileScore, RowScore, ScoreReport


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
        empty = dict.fromkeys(("mape", "bias", "median", "p90", "worst"))
        return {**empty}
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
