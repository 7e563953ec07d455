"""One published measurement compared with its prediction."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from rehearsal.calibration.score_files.records import (
    COMPONENT_QUANTITIES,
    QUANTITIES,
    SPEEDUPS,
    ScoreFile,
    ScoreRow,
)
from rehearsal.calibration.scoring.component_predictions import ComponentPrediction
from rehearsal.calibration.scoring.predictions import (
    CollectivePrediction,
    Interval,
    TrainingPrediction,
)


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
    """Return whether a quantity is a time or a rate of a whole step or collective."""
    is_size_or_count = QUANTITIES[quantity] == "B" or quantity == "staleness_mean"
    return not is_size_or_count and quantity not in {*SPEEDUPS, *COMPONENT_QUANTITIES}


@dataclass(frozen=True, slots=True, kw_only=True)
class RowScore:
    """One published measurement compared with its prediction.

    Fields:
        source: Who measured it, as `get_source` names them.
        main: The primary quantity, or None if nothing was compared.
        others: The other measured quantities.
        prediction: None if the plan is invalid.
        interval: The time's prediction interval.
        reason: Why nothing was compared, or empty.
    """

    row: ScoreRow
    source: str
    main: Comparison | None = None
    others: tuple[Comparison, ...] = ()
    prediction: TrainingPrediction | CollectivePrediction | ComponentPrediction | None = None
    interval: Interval | None = None
    reason: str = ""

    @property
    def time_error(self) -> float | None:
        """Measured / predicted time - 1, or None if no time or rate was compared."""
        return self.main.time_error if self.main else None


def get_source(file: ScoreFile) -> str:
    """Return the organisation that measured a score file, or else its URL or name."""
    return file.organisation or file.url or Path(file.path).stem
