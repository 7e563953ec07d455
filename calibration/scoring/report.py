"""The score report: predictions compared with measurements, by row and by file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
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
from rehearsal.calibration.scoring.json_report import report_json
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
from rehearsal.calibration.scoring.text_report import report_text
from rehearsal.simulator.output.reporting.columns import align_columns
from rehearsal.simulator.prediction.intervals.kinds import IntervalKind
from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.simulator.prediction.results.prediction import Engine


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
