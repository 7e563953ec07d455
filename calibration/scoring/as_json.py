"""The score report as plain data: what `simulate score --json` prints."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from rehearsal.calibration.scoring.predictions import Prediction
from rehearsal.calibration.scoring.statistics import Errors

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.scores import BaselineScore, FileScore, RowScore, ScoreReport


def report_json(report: ScoreReport) -> dict[str, Any]:
    """Report; errors are signed fractions."""
    content: dict[str, Any] = {
        "engine": report.engine,
        "files": [_file_json(file, has_rows=report.has_rows) for file in report.files],
        "regimes": {name: line._asdict() for name, line in report.regimes.items()},
        "intervals": {
            kind: {"rows": covered.rows, "inside": covered.inside}
            for kind, covered in report.covered.items()
        },
        "memory": asdict(report.memory),
    }
    if report.is_interrupted:
        content["interrupted"] = True
    return content


def _file_json(score: FileScore, *, has_rows: bool) -> dict[str, Any]:
    errors, fitted = score.errors, score.fit_errors
    content: dict[str, Any] = {
        "file": score.file.path,
        "title": score.file.title,
        "rows": len(score.rows),
        "fit_rows": sum(row.row.is_fit for row in score.rows),
        "scored_rows": errors.rows if errors else 0,
        "invalid_rows": len(score.invalid),
        "out_of_memory_rows": len(score.too_large),
        "memory": asdict(score.memory),
        **_errors_json(errors),
        "fit": _errors_json(fitted) if fitted else None,
        "quantities": {
            name: _errors_json(further) for name, further in score.other_errors().items()
        },
        "baselines": {b.baseline.name: b.mape for b in score.baselines},
        "baseline_details": {b.baseline.name: _baseline_json(b) for b in score.baselines},
        "invalid": [{"id": s.row.id, "reason": s.reason} for s in score.invalid],
        "notes": dict(score.file.notes),
        "composed": score.file.composed,
    }
    if has_rows:
        content["rows_detail"] = [_row_json(row) for row in score.rows]
    return content


def _errors_json(errors: Errors | None) -> dict[str, Any]:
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
        "rows": score.errors.rows if score.errors else score.baseline.rows,
        "source": score.baseline.source,
        "computed": bool(score.baseline.compute),
    }
    if score.errors:
        content |= _errors_json(score.errors)
        content["constant"] = score.constant
    return content


def _row_json(score: RowScore) -> dict[str, Any]:
    main = score.main
    status = "scored" if main else "not compared" if score.prediction else "invalid"
    if score.row.is_oom and score.prediction:
        status = "out of memory"
    content: dict[str, Any] = {
        "id": score.row.id,
        "measured": main.measured if main else None,
        "predicted": main.predicted if main else None,
        "error": main.error if main else None,
        "quantity": main.quantity if main else None,
        "fit": score.row.is_fit,
        "status": status,
    }
    if score.prediction:
        content["fits_memory"] = score.prediction.fits
    if isinstance(score.prediction, Prediction):
        content["memory_verdict"] = score.prediction.verdict
        content["world_size"] = score.prediction.devices
        content["predicted_mfu"] = score.prediction.mfu
    if score.others:
        content["others"] = {
            further.quantity: {
                "measured": further.measured,
                "predicted": further.predicted,
                "error": further.error,
            }
            for further in score.others
        }
    if score.reason:
        content["reason"] = score.reason
    return content
