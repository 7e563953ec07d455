"""Count the published measurements that fall inside their prediction intervals."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from typing import NamedTuple

from rehearsal.calibration.scoring.conformal import ErrorsBySource, fit_bounds
from rehearsal.calibration.scoring.file_scores import FileScore
from rehearsal.calibration.scoring.first_score_errors import first_score_bounds
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.prediction.intervals.kinds import WORDS, IntervalKind
from rehearsal.simulator.prediction.intervals.published import (
    Interval,
    compose_interval,
    cover_launch_bound,
    published,
)
from rehearsal.simulator.prediction.intervals.workload_categories import REGIMES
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


def interval_without_source(interval: Interval, source: str) -> Interval:
    """Recompute a prediction interval without the errors of the organisation `source`."""
    if interval.kind in {"profile", "calibrated", "rollout", "post-training"}:
        return interval
    base = Interval(
        interval.kind, *_bounds_without_source(interval.kind, source), interval.is_measured
    )
    return compose_interval(
        cover_launch_bound(base, interval.launch_weight),
        widening=interval.widening,
        host_range=interval.host_range,
        shared_fabric=interval.shared_fabric,
        router_range=interval.router_range,
        offload_range=interval.offload_range,
    )


@cache
def _bounds_without_source(kind: IntervalKind, source: str) -> tuple[float, float]:
    errors = published().errors
    pool = pooled_errors(kind, errors)
    return fit_bounds(errors[kind], pool, first_score_bounds(kind), held_out=source)


def pooled_errors(
    kind: IntervalKind, errors: Mapping[IntervalKind, ErrorsBySource]
) -> ErrorsBySource:
    """Return all transformer errors by organisation, or {} if `kind` is not in `REGIMES`."""
    pool: dict[str, list[float]] = defaultdict(list)
    if kind not in REGIMES:
        return pool
    for regime in REGIMES:
        for source, source_errors in errors.get(regime, {}).items():
            pool[source] += source_errors
    return pool
