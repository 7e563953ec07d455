"""The prediction errors of one score file, and those of its baseline predictors."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.calibration.score_files.records import (
    Baseline,
    ScoreFile,
)
from rehearsal.calibration.scoring.bounds import RowErrors, iter_exceeded_bounds, summarize_groups
from rehearsal.calibration.scoring.error_statistics import ErrorStats, summarize
from rehearsal.calibration.scoring.memory_accuracy import MemoryScore, score_memory
from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.calibration.scoring.row_scores import RowScore


@dataclass(frozen=True, slots=True, kw_only=True)
class BaselineScore:
    """The errors of a baseline predictor on the held-out measurements of a score file.

    A published baseline has only `mape`. A computed one also has `errors` and `fitted_mfu`.
    """

    baseline: Baseline
    mape: float
    errors: ErrorStats | None = None
    fitted_mfu: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FileScore:
    """The prediction errors for one score file's measurements, and those of its baselines."""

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
        return [score for score in self.rows if score.prediction and score.reason]

    @property
    def memory(self) -> MemoryScore:
        """How well out-of-memory outcomes and peak memory were predicted in this file."""
        return score_memory(self.rows)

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
            score
            for score in self.rows
            if not score.row.is_oom and score.prediction and not score.prediction.fits
        ]

    def other_errors(self) -> dict[str, ErrorStats]:
        """Return held-out error statistics for each measured quantity other than the main one."""
        errors_by_quantity: dict[str, list[tuple[str, float]]] = {}
        for score in self.rows:
            if score.row.is_fit:
                continue
            for comparison in score.others:
                errors_by_quantity.setdefault(comparison.quantity, []).append(
                    (score.row.id, comparison.error)
                )
        return {
            quantity: errors
            for quantity, pairs in errors_by_quantity.items()
            if (errors := summarize(pairs))
        }


def all_row_errors(file_score: FileScore) -> RowErrors:
    """Return each compared row with its error, whether or not it was fitted."""
    return [(score.row, score.main.error) for score in file_score.rows if score.main]


def group_errors(file_score: FileScore) -> dict[str, ErrorStats]:
    """Return the error statistics of each group of rows, fitted or not; {} without `group_by`."""
    file = file_score.file
    return summarize_groups(file, all_row_errors(file_score)) if file.group_by else {}


def exceeded_bounds(file_score: FileScore) -> list[str]:
    """Describe each of a score file's `[bounds]` that its errors exceed."""
    return list(iter_exceeded_bounds(file_score.file, all_row_errors(file_score)))
