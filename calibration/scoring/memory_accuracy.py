"""Score out-of-memory predictions and the peak memory interval against measurements.

The interval spans the 5 % to 95 % quantiles of measured / predicted peaks. One organisation's runs
are correlated, so together they count as at most `_MAX_ROWS_PER_SOURCE` runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.calibration.scoring.predictions import TrainingPrediction
from rehearsal.calibration.scoring.row_scores import RowScore
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.units import Ratio

_MAX_ROWS_PER_SOURCE = 10
_MIN_SOURCES = 5  # fewer make leave-one-source-out coverage meaningless

RatiosBySource = Mapping[str, Sequence[Ratio]]  # measured / predicted peaks


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryScore:
    """Counts of runs whose OOM outcome and peak memory were predicted rightly or wrongly.

    Fields:
        ran: Runs that fit in memory.
        ran_above_capacity: Of these, the ones predicted to exceed device memory.
        ran_called_oom: Of these, the ones whose whole prediction interval exceeds it.
        oom: Runs that ran out of memory.
        oom_called_safe: Of these, the ones whose whole interval fits.
        peaks, peaks_inside: Measured peaks in total, and inside the interval.
        left_out_coverage: Mean fraction of an organisation's peaks inside the others' interval;
            None with too few organisations.
    """

    ran: int
    ran_above_capacity: int
    ran_called_oom: int
    oom: int
    oom_called_safe: int
    peaks: int
    peaks_inside: int
    left_out_coverage: Ratio | None

    def text(self) -> str:
        """Format the OOM misprediction rates as a table; "" if there is no memory data."""
        counts = (
            ("ran, but called OOM", self.ran_called_oom, self.ran),
            ("ran, but peak predicted above capacity", self.ran_above_capacity, self.ran),
            ("out of memory, but called a safe fit", self.oom_called_safe, self.oom),
            ("measured peak inside its likely range", self.peaks_inside, self.peaks),
        )
        table_rows = [
            (name, f"{count} of {total}", f"{count / total:.1%}")
            for name, count, total in counts
            if total
        ]
        if self.left_out_coverage is not None:
            name = "the same with its source left out, mean over sources"
            table_rows.append((name, "", f"{self.left_out_coverage:.1%}"))
        if not table_rows:
            return ""
        return "\n".join(align_columns([("memory", "rows", "share"), *table_rows], num_left=1))


def score_memory(rows: Sequence[RowScore]) -> MemoryScore:
    """Compare predicted with measured OOM outcomes and peak memory over all runs."""
    outcomes = [
        (score.row.is_oom, score.prediction)
        for score in rows
        if isinstance(score.prediction, TrainingPrediction)
    ]
    ran_predictions = [prediction for is_oom, prediction in outcomes if not is_oom]
    oom_predictions = [prediction for is_oom, prediction in outcomes if is_oom]
    ratios = peak_ratios(rows)
    all_ratios = [ratio for source_ratios in ratios.values() for ratio in source_ratios]
    has_enough_sources = len(ratios) >= _MIN_SOURCES
    return MemoryScore(
        ran=len(ran_predictions),
        ran_above_capacity=sum(not prediction.fits for prediction in ran_predictions),
        ran_called_oom=sum(prediction.verdict == "no" for prediction in ran_predictions),
        oom=len(oom_predictions),
        oom_called_safe=sum(prediction.verdict == "yes" for prediction in oom_predictions),
        peaks=len(all_ratios),
        peaks_inside=sum(PEAK_ERROR[0] <= ratio <= PEAK_ERROR[1] for ratio in all_ratios),
        left_out_coverage=held_out_peak_coverage(ratios) if has_enough_sources else None,
    )


def peak_ratios(rows: Iterable[RowScore]) -> RatiosBySource:
    """Return measured / predicted peak memory of each run, grouped by organisation."""
    ratios: dict[str, list[Ratio]] = {}
    for score in rows:
        peaks = [
            comparison
            for comparison in (score.main, *score.others)
            if comparison and QUANTITIES[comparison.quantity] == "B"
        ]
        if peaks:
            peak = max(peaks, key=lambda comparison: comparison.measured)
            ratios.setdefault(score.source, []).append(peak.measured / peak.predicted)
    return ratios


def peak_error_interval(ratio_groups: Iterable[Sequence[Ratio]]) -> tuple[Ratio, Ratio]:
    """Return the 5 % and 95 % quantiles of measured / predicted peaks."""
    groups = list(ratio_groups)
    weights = [min(1.0, _MAX_ROWS_PER_SOURCE / len(group)) for group in groups for _ in group]
    low, high = np.quantile(
        np.concatenate(groups), [0.05, 0.95], method="inverted_cdf", weights=weights
    )
    return float(low), float(high)


def held_out_peak_coverage(ratios: RatiosBySource) -> Ratio:
    """Return the mean fraction of an organisation's peaks inside the others' interval."""
    coverages = []
    for source, source_ratios in ratios.items():
        low, high = peak_error_interval(
            other_ratios for other_source, other_ratios in ratios.items() if other_source != source
        )
        coverages.append(fmean(low <= ratio <= high for ratio in source_ratios))
    return fmean(coverages)
