"""How many measured rows lie in the intervals that their predictions come with."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.calibration.score_files.records import ScoreFile
from rehearsal.calibration.scoring.conformal import Sources, without
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.prediction.intervals.kinds import WORDS, Kind
from rehearsal.simulator.prediction.intervals.published import Interval, published
from rehearsal.simulator.prediction.intervals.regimes import REGIMES
from rehearsal.topologies.units import Ratio

if TYPE_CHECKING:
    from rehearsal.calibration.scoring.scores import FileScore


class Covered(NamedTuple):
    """Rows of a kind, and how many of them lie in their intervals."""

    inside: int
    rows: int

    @property
    def share(self) -> Ratio:
        """Of the rows [1]."""
        return self.inside / self.rows


def covered_by_kind(files: Iterable[FileScore]) -> Mapping[Kind, Covered]:
    """Coverage of times outside the fit, by kind of prediction."""
    rows: Counter[Kind] = Counter()
    inside: Counter[Kind] = Counter()
    for file in files:
        for row in file.rows:
            if row.interval and row.time_error is not None and not row.row.is_fit:
                rows[row.interval.kind] += 1
                inside[row.interval.kind] += row.interval.holds(row.time_error)
    return {kind: Covered(inside[kind], rows[kind]) for kind in WORDS if rows[kind]}


def coverage_text(covered: Mapping[Kind, Covered]) -> str:
    """Table of the kinds; empty if there are none."""
    rows = [(WORDS[kind], str(each.rows), f"{each.share:.0%}") for kind, each in covered.items()]
    heading = ("coverage of 90 % prediction intervals", "rows", "inside")
    return "\n".join(aligned([heading, *rows], num_left=1)) if rows else ""


def source_of(file: ScoreFile) -> str:
    """Who measured the rows of a file: its organisation, or else its address."""
    return file.organisation or file.url or Path(file.path).stem


def of_others(given: Interval, source: str) -> Interval:
    """An interval without what a source says, so that its rows can judge it."""
    if given.kind in {"profile", "calibrated"}:
        return given
    ends = _of_others(given.kind, source)
    return Interval(given.kind, *ends, given.is_measured).widened(given.widening)


@cache
def _of_others(kind: Kind, source: str) -> tuple[float, float]:
    errors = published().errors
    return without(errors[kind], source, pool_of(kind, errors))


def pool_of(kind: Kind, errors: Mapping[Kind, Sources]) -> Sources:
    """Errors of all regimes by source, for a regime; none for another kind."""
    pool: dict[str, list[float]] = defaultdict(list)
    for regime in REGIMES if kind in REGIMES else ():
        for source, own in errors.get(regime, {}).items():
            pool[source] += own
    return pool
