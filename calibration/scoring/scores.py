"""What became of each row and file of measurements: predicted beside measured."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rehearsal.calibration.score_files.records import QUANTITIES, SPEEDUPS, Baseline, Row, ScoreFile
from rehearsal.calibration.scoring.as_json import report_json
from rehearsal.calibration.scoring.as_markdown import report_markdown
from rehearsal.calibration.scoring.as_text import report_text
from rehearsal.calibration.scoring.coverage import Covered, coverage_text, covered_by_kind
from rehearsal.calibration.scoring.memory import MemoryScore, memory_score
from rehearsal.calibration.scoring.predictions import CollectivePrediction, Prediction
from rehearsal.calibration.scoring.regimes import (
    HEADING,
    Accuracy,
    accuracy_by_regime,
    regime_cells,
)
from rehearsal.calibration.scoring.statistics import Errors, summarize
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.prediction.intervals.kinds import Kind
from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.simulator.prediction.results.prediction import Engine


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """One quantity of one row [SI units]; `error` is predicted ÷ measured - 1."""

    quantity: str
    measured: float
    predicted: float

    @property
    def error(self) -> float:
        """The signed relative error [1]."""
        return self.predicted / self.measured - 1

    @property
    def time_error(self) -> float | None:
        """Measured ÷ predicted time - 1; None where neither times nor rates are."""
        if not is_timed(self.quantity):
            return None
        is_time = self.quantity.endswith("_time_s")
        return -self.error / (1 + self.error) if is_time else self.error


def is_timed(quantity: str) -> bool:
    """Whether a quantity is a time or a rate of one plan."""
    is_amount = QUANTITIES[quantity] == "B" or quantity == "staleness_mean"
    return not is_amount and quantity not in SPEEDUPS


def timed_quantity(file: ScoreFile, row: Row) -> str | None:
    """The time or rate by which a row is scored; None if it has neither."""
    timed = [name for name in QUANTITIES if name in row.measured and is_timed(name)]
    return file.quantity if file.quantity in timed else next(iter(timed), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class RowScore:
    """A row and what became of it.

    Fields:
        row: as read.
        main: the quantity that counts; None if nothing was compared.
        others: further measured quantities.
        prediction: behind them; None if the plan is invalid.
        interval: of its time, without what the row's source says of it.
        reason: why there is nothing to compare; empty if there is.
    """

    row: Row
    main: Comparison | None = None
    others: tuple[Comparison, ...] = ()
    prediction: Prediction | CollectivePrediction | None = None
    interval: Interval | None = None
    reason: str = ""

    @property
    def time_error(self) -> float | None:
        """Measured ÷ predicted time - 1; None where no time or rate was compared."""
        return self.main.time_error if self.main else None


@dataclass(frozen=True, slots=True, kw_only=True)
class BaselineScore:
    """A baseline's errors on rows outside the fit; only `mape` if it was published.

    Fields:
        baseline: as read.
        mape: mean absolute error [1].
        errors: all of them, where they were computed here.
        constant: the fitted number, where there is one [1].
    """

    baseline: Baseline
    mape: float
    errors: Errors | None = None
    constant: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class FileScore:
    """A score file, predicted.

    Fields:
        file: as read.
        rows: in the order of the file, as far as they were reached.
        baselines: other predictors.
    """

    file: ScoreFile
    rows: tuple[RowScore, ...]
    baselines: tuple[BaselineScore, ...]

    def compared(self, *, is_fit: bool) -> list[tuple[str, float]]:
        """Ids and errors of rows inside, or outside, the fit."""
        return [
            (score.row.id, score.main.error)
            for score in self.rows
            if score.main and score.row.is_fit == is_fit
        ]

    @property
    def errors(self) -> Errors | None:
        """Over the rows that nothing was fitted on."""
        return summarize(self.compared(is_fit=False))

    @property
    def fit_errors(self) -> Errors | None:
        """Over the rows that were fitted on."""
        return summarize(self.compared(is_fit=True))

    @property
    def invalid(self) -> list[RowScore]:
        """Rows whose plan is invalid or cannot run."""
        return [score for score in self.rows if score.prediction is None]

    @property
    def not_compared(self) -> list[RowScore]:
        """Rows that ran and were predicted, but have nothing to compare with."""
        return [s for s in self._ran if s.prediction and not s.main]

    @property
    def _ran(self) -> list[RowScore]:
        return [score for score in self.rows if not score.row.is_oom]

    @property
    def memory(self) -> MemoryScore:
        """Memory verdicts against the outcomes of the rows."""
        return memory_score([self])

    @property
    def called_safe(self) -> list[RowScore]:
        """Rows that ran out of memory, but are predicted to fit with room to spare."""
        return [
            score
            for score in self.rows
            if score.row.is_oom
            and isinstance(score.prediction, Prediction)
            and score.prediction.verdict == "yes"
        ]

    @property
    def too_large(self) -> list[RowScore]:
        """Rows that ran, but are predicted not to fit in memory."""
        return [s for s in self._ran if s.prediction and not s.prediction.fits]

    def other_errors(self) -> dict[str, Errors]:
        """Errors of further quantities, outside the fit."""
        by_quantity: dict[str, list[tuple[str, float]]] = {}
        for score in self.rows:
            for further in score.others if not score.row.is_fit else ():
                by_quantity.setdefault(further.quantity, []).append((score.row.id, further.error))
        return {
            quantity: errors
            for quantity, pairs in by_quantity.items()
            if (errors := summarize(pairs))
        }


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class ScoreReport:
    """Every file, predicted.

    Fields:
        files: in the order that they were named.
        engine: that predicted.
        has_rows: whether to list every row.
        is_interrupted: whether rows are missing because the user stopped.
    """

    files: tuple[FileScore, ...]
    engine: Engine
    has_rows: bool
    is_interrupted: bool = False

    @property
    def covered(self) -> Mapping[Kind, Covered]:
        """Rows outside the fit that lie in their intervals, by kind of prediction."""
        return covered_by_kind(self.files)

    @property
    def memory(self) -> MemoryScore:
        """Memory verdicts and intervals over all files."""
        return memory_score(self.files)

    @property
    def regimes(self) -> Mapping[str, Accuracy]:
        """Step-time accuracy of transformers, by regime."""
        return accuracy_by_regime(self.files)

    def regimes_text(self) -> str:
        """The same as a table; empty if there are no such rows."""
        cells = regime_cells(self.regimes)
        return "\n".join(aligned([HEADING, *cells], num_left=1)) if cells else ""

    def coverage_text(self) -> str:
        """`covered` as a table; empty if there are no such rows."""
        return coverage_text(self.covered)

    def text(self) -> str:
        """Tables for people."""
        return report_text(self)

    def markdown(self) -> str:
        """Page of the manual."""
        return report_markdown(self)

    def to_json(self) -> dict[str, Any]:
        """Plain data; errors are signed fractions."""
        return report_json(self)
