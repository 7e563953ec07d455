"""Count the published measurements that fall inside their prediction intervals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from rehearsal.calibration.scoring.file_scores import FileScore
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.prediction.intervals.kinds import WORDS, IntervalKind
from rehearsal.units import Ratio


class IntervalCoverage(NamedTuple):
    """How many measurements are inside their prediction intervals, out of how many."""

    inside: int
    rows: int

    @property
    def share(self) -> Ratio:
        """The fraction of measurements inside their prediction intervals."""
        return self.inside / self.rows


def covered_by_kind(files: Iterable[FileScore]) -> Mapping[IntervalKind, IntervalCoverage]:
    """Return the interval coverage of held-out times, by kind of prediction."""
    num_rows: Counter[IntervalKind] = Counter()
    num_inside: Counter[IntervalKind] = Counter()
    for file in files:
        for row in file.rows:
            if row.interval and row.time_error is not None and not row.row.is_fit:
                num_rows[row.interval.kind] += 1
                if row.interval.contains(row.time_error):
                    num_inside[row.interval.kind] += 1
    return {
        kind: IntervalCoverage(num_inside[kind], num_rows[kind]) for kind in WORDS if num_rows[kind]
    }


def format_coverage(coverage_by_kind: Mapping[IntervalKind, IntervalCoverage]) -> str:
    """Format interval coverage by kind of prediction as a text table; "" if empty."""
    table_rows = [
        (WORDS[kind], str(coverage.rows), f"{coverage.share:.0%}")
        for kind, coverage in coverage_by_kind.items()
    ]
    header = ("coverage of 90 % prediction intervals", "rows", "inside")
    return "\n".join(align_columns([header, *table_rows], num_left=1)) if table_rows else ""
