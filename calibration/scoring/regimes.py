"""The accuracy table: cross-validated errors and intervals by regime."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.calibration.scoring.calibrated_errors import CalibratedError, load_calibrated_errors
from rehearsal.calibration.scoring.coverage import get_source
from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.simulator.prediction.intervals.regimes import REGIMES
from rehearsal.topologies.units import Ratio

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.report import FileScore

BASELINE_MFU: Ratio = 0.4
REGIME_HEADER = (
    *("regime", "sources", "rows", "error, source left out"),
    "after calibration",
    *(f"error at {100 * BASELINE_MFU:.0f} % of peak", "inside interval", "width"),
)


class RegimeRow(NamedTuple):
    """One scored row of a regime.

    Fields:
        error: predicted / measured step time - 1.
        baseline_error: The error of assuming `BASELINE_MFU`.
        is_inside: Whether the interval of the other sources contains it.
        interval_width: Relative to the prediction.
    """

    table: str
    source: str
    error: float
    baseline_error: float
    is_inside: bool
    interval_width: Ratio


class RegimeAccuracy(NamedTuple):
    """One line of the accuracy table.

    Fields:
        sources, rows: Their counts.
        error, baseline: Median over tables of the MAPE, ours and at constant MFU.
        coverage: Mean over sources of the fraction of rows inside the interval.
        width: Mean over sources of the interval's width.
        calibrated: `error` after calibration, or None if no run was tested.
    """

    sources: int
    rows: int
    error: Ratio
    baseline: Ratio
    coverage: Ratio
    width: Ratio
    calibrated: Ratio | None


def accuracy_by_regime(files: Iterable[FileScore]) -> Mapping[str, RegimeAccuracy]:
    """Return the accuracy of each regime that has rows, then of `all`."""
    rows_by_regime: dict[str, list[RegimeRow]] = defaultdict(list)
    for file in files:
        for regime, row in _iter_regime_rows(file):
            rows_by_regime[regime].append(row)
            rows_by_regime["all"].append(row)
    tables = {(Path(row.table).stem, row.source) for row in rows_by_regime.get("all", ())}
    calibrated = [row for row in load_calibrated_errors() if (row.table, row.source) in tables]
    return {
        name: _summarize_regime(rows_by_regime[name], _calibrated_error(name, calibrated))
        for name in (*REGIMES, "all")
        if name in rows_by_regime
    }


def regime_cells(accuracies: Mapping[str, RegimeAccuracy]) -> list[tuple[str, ...]]:
    """Format the table cells under `REGIME_HEADER`."""
    return [
        (
            *(name, str(accuracy.sources), str(accuracy.rows)),
            *(
                "-" if error is None else f"{100 * error:.1f} %"
                for error in (accuracy.error, accuracy.calibrated, accuracy.baseline)
            ),
            f"{100 * accuracy.coverage:.0f} %",
            f"{100 * accuracy.width:.0f} points",
        )
        for name, accuracy in accuracies.items()
    ]


def _iter_regime_rows(score: FileScore) -> Iterator[tuple[str, RegimeRow]]:
    file = score.file
    for row in () if file.composed else score.rows:
        predicted, interval, time_error = row.prediction, row.interval, row.time_error
        if not isinstance(predicted, TrainingPrediction) or interval is None or time_error is None:
            continue
        if interval.kind in REGIMES:
            regime_row = RegimeRow(
                table=file.path,
                source=get_source(file),
                error=1 / (1 + time_error) - 1,
                baseline_error=predicted.mfu / BASELINE_MFU / (1 + time_error) - 1,
                is_inside=interval.contains(time_error),
                interval_width=interval.high - interval.low,
            )
            yield interval.kind, regime_row


def _calibrated_error(regime: str, rows: Iterable[CalibratedError]) -> Ratio | None:
    """Return the median over tables of the stored error after calibration."""
    errors: dict[str, list[float]] = defaultdict(list)
    for row in rows:
        if regime in {row.regime, "all"}:
            errors[row.table].append(abs(row.error))
    return median(map(fmean, errors.values())) if errors else None


def _summarize_regime(rows: Sequence[RegimeRow], calibrated_error: Ratio | None) -> RegimeAccuracy:
    def group_means(key: str, metric: Callable[[RegimeRow], float]) -> list[float]:
        groups: dict[str, list[float]] = defaultdict(list)
        for row in rows:
            groups[getattr(row, key)].append(metric(row))
        return [fmean(group) for group in groups.values()]

    return RegimeAccuracy(
        sources=len({row.source for row in rows}),
        rows=len(rows),
        error=median(group_means("table", lambda row: abs(row.error))),
        baseline=median(group_means("table", lambda row: abs(row.baseline_error))),
        coverage=fmean(group_means("source", lambda row: row.is_inside)),
        width=fmean(group_means("source", lambda row: row.interval_width)),
        calibrated=calibrated_error,
    )
