"""Summarize cross-validated step-time errors by regime (class of transformer workload)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from rehearsal.calibration.scoring.calibrated_errors import CalibratedError, load_calibrated_errors
from rehearsal.calibration.scoring.file_scores import FileScore
from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.simulator.prediction.intervals.workload_categories import REGIMES
from rehearsal.units import Ratio

BASELINE_MFU: Ratio = 0.4
ACCURACY_TABLE_HEADER = (
    *("regime", "sources", "rows", "error, source left out"),
    "after calibration",
    *(f"error at {100 * BASELINE_MFU:.0f} % of peak", "inside interval", "width"),
)


class PublishedAccuracy(NamedTuple):
    """The step-time error and interval coverage of one published transformer run.

    Fields:
        error: predicted / measured step time - 1.
        baseline_error: The error of assuming `BASELINE_MFU`.
        is_inside: Whether the measured time is in the prediction interval computed from other
            organisations' runs.
        interval_width: Relative to the prediction.
    """

    table: str
    source: str
    error: float
    baseline_error: float
    is_inside: bool
    interval_width: Ratio


class RegimeAccuracy(NamedTuple):
    """Step-time error and interval coverage over one class of transformer workloads.

    Fields:
        sources, rows: The numbers of organisations and of runs.
        error: Median over published tables of the simulator's MAPE.
        baseline: The same for a predictor that assumes `BASELINE_MFU`.
        coverage, width: The fraction of runs inside their prediction interval, and its relative
            width, averaged over organisations.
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
    """Return the step-time accuracy of each class of transformer workloads, then of `all`."""
    rows_by_regime: dict[str, list[PublishedAccuracy]] = defaultdict(list)
    for file_score in files:
        for regime, row in _iter_run_accuracies(file_score):
            rows_by_regime[regime].append(row)
            rows_by_regime["all"].append(row)
    scored_file_keys = {(Path(row.table).stem, row.source) for row in rows_by_regime.get("all", ())}
    calibrated = [
        row for row in load_calibrated_errors() if (row.table, row.source) in scored_file_keys
    ]
    return {
        name: _summarize_regime(rows_by_regime[name], _calibrated_error(name, calibrated))
        for name in (*REGIMES, "all")
        if name in rows_by_regime
    }


def format_accuracy_rows(accuracies: Mapping[str, RegimeAccuracy]) -> list[tuple[str, ...]]:
    """Format one accuracy table row per workload class, to go under `ACCURACY_TABLE_HEADER`."""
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


def _iter_run_accuracies(file_score: FileScore) -> Iterator[tuple[str, PublishedAccuracy]]:
    file = file_score.file
    if file.composed:
        return
    for row in file_score.rows:
        predicted = row.prediction
        interval = row.interval
        time_error = row.time_error
        if not isinstance(predicted, TrainingPrediction) or interval is None or time_error is None:
            continue
        if interval.kind in REGIMES:
            run_accuracy = PublishedAccuracy(
                table=file.path,
                source=row.source,
                error=1 / (1 + time_error) - 1,
                baseline_error=predicted.mfu / BASELINE_MFU / (1 + time_error) - 1,
                is_inside=interval.contains(time_error),
                interval_width=interval.ends.high - interval.ends.low,
            )
            yield interval.kind, run_accuracy


def _calibrated_error(regime: str, rows: Iterable[CalibratedError]) -> Ratio | None:
    """Return the median over score files of the mean step-time error after calibration."""
    means = _group_means(
        (row.table, abs(row.error)) for row in rows if regime in {row.regime, "all"}
    )
    return median(means) if means else None


def _group_means(pairs: Iterable[tuple[str, float]]) -> list[float]:
    """Return the mean value of each group, given (group, value) pairs."""
    groups: dict[str, list[float]] = defaultdict(list)
    for group, value in pairs:
        groups[group].append(value)
    return [fmean(values) for values in groups.values()]


def _summarize_regime(
    rows: Sequence[PublishedAccuracy], calibrated_error: Ratio | None
) -> RegimeAccuracy:
    return RegimeAccuracy(
        sources=len({row.source for row in rows}),
        rows=len(rows),
        error=median(_group_means((row.table, abs(row.error)) for row in rows)),
        baseline=median(_group_means((row.table, abs(row.baseline_error)) for row in rows)),
        coverage=fmean(_group_means((row.source, row.is_inside) for row in rows)),
        width=fmean(_group_means((row.source, row.interval_width) for row in rows)),
        calibrated=calibrated_error,
    )
