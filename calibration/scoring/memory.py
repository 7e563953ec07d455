"""How good the memory verdicts are, and the interval that drives them.

The interval runs from the 5 % to the 95 % quantile of measured / predicted peaks. The
rows of one source err alike, so a source counts as at most `_MOST_ROWS` rows. Equal
weights are not used, because then a source with a single row would set either end.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING

import numpy as np

from rehearsal.calibration.score_files.records import QUANTITIES
from rehearsal.calibration.scoring.coverage import source_of
from rehearsal.calibration.scoring.predictions import Prediction
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.prediction.memory.fit import PEAK_ERROR
from rehearsal.topologies.units import Ratio

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.scores import FileScore

_MOST_ROWS = 10
_FEWEST_SOURCES = 5
"""With fewer, the others say too little about the one that is left out."""

Ratios = Mapping[str, Sequence[Ratio]]
"""Measured / predicted peaks, by source."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryScore:
    """Verdicts against outcomes, and measured peaks against their intervals [1 each].

    Fields:
        ran: rows that ran.
        ran_above_capacity: those whose predicted peak exceeds the device's memory.
        ran_called_oom: those whose whole interval does.
        oom: rows that ran out of memory.
        oom_called_safe: those whose whole interval fits.
        peaks: measured peaks.
        peaks_inside: those in the interval that predictions come with.
        left_out_coverage: share of a source's peaks in the interval of all other
            sources, as the mean over sources; None if there are too few.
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
        """A table of the rates; empty if no row says anything about memory."""
        counts = (
            ("ran, but called OOM", self.ran_called_oom, self.ran),
            ("ran, but peak predicted above capacity", self.ran_above_capacity, self.ran),
            ("out of memory, but called a safe fit", self.oom_called_safe, self.oom),
            ("measured peak inside the 90 % interval", self.peaks_inside, self.peaks),
        )
        rows = [(name, f"{n} of {of}", f"{n / of:.1%}") for name, n, of in counts if of]
        if self.left_out_coverage is not None:
            name = "the same with its source left out, mean over sources"
            rows.append((name, "", f"{self.left_out_coverage:.1%}"))
        if not rows:
            return ""
        return "\n".join(aligned([("memory", "rows", "share"), *rows], num_left=1))


def memory_score(files: Sequence[FileScore]) -> MemoryScore:
    """Score of all rows that have a memory prediction."""
    rows = [
        (score.row.is_oom, score.prediction)
        for file in files
        for score in file.rows
        if isinstance(score.prediction, Prediction)
    ]
    ran = [prediction for is_oom, prediction in rows if not is_oom]
    oom = [prediction for is_oom, prediction in rows if is_oom]
    ratios = peak_ratios(files)
    peaks = [ratio for each in ratios.values() for ratio in each]
    has_enough = len(ratios) >= _FEWEST_SOURCES
    return MemoryScore(
        ran=len(ran),
        ran_above_capacity=sum(not each.fits for each in ran),
        ran_called_oom=sum(each.verdict == "no" for each in ran),
        oom=len(oom),
        oom_called_safe=sum(each.verdict == "yes" for each in oom),
        peaks=len(peaks),
        peaks_inside=sum(PEAK_ERROR[0] <= each <= PEAK_ERROR[1] for each in peaks),
        left_out_coverage=left_out_coverage(ratios) if has_enough else None,
    )


def peak_ratios(files: Iterable[FileScore]) -> Ratios:
    """One ratio for each row with a measured peak: that of its largest quantity."""
    ratios: dict[str, list[Ratio]] = {}
    for file in files:
        for score in file.rows:
            compared = (score.main, *score.others)
            peaks = [c for c in compared if c and QUANTITIES[c.quantity] == "B"]
            if peaks:
                peak = max(peaks, key=lambda each: each.measured)
                of_source = ratios.setdefault(source_of(file.file), [])
                of_source.append(peak.measured / peak.predicted)
    return ratios


def peak_error(sources: Iterable[Sequence[Ratio]]) -> tuple[Ratio, Ratio]:
    """The 90 % interval of measured / predicted peaks."""
    groups = list(sources)
    weights = [min(1.0, _MOST_ROWS / len(group)) for group in groups for _ in group]
    low, high = np.quantile(
        np.concatenate(groups), [0.05, 0.95], method="inverted_cdf", weights=weights
    )
    return float(low), float(high)


def left_out_coverage(ratios: Ratios) -> Ratio:
    """Mean over sources of the share of their peaks in the interval of the others."""
    shares = []
    for name, own in ratios.items():
        low, high = peak_error(each for key, each in ratios.items() if key != name)
        shares.append(fmean(low <= ratio <= high for ratio in own))
    return fmean(shares)
