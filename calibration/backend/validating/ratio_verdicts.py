"""Judge a comparison by the ratio of the step times in each pair of its points."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import combinations, permutations
from math import nan
from operator import attrgetter, truediv
from statistics import median
from typing import Any, ClassVar, Literal, NamedTuple

from rehearsal.calibration.backend.processes.cpu_load import NO_CORES, CoreSupply
from rehearsal.simulator.findings import KINDS, Finding
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.units import Ratio, Seconds

NOT_RUN = "a run did not finish"
DECISIVE_RATIO = 1.2  # a pair that is predicted this far apart must run in that order
TIE_RATIO = 1.05
_MAX_LISTED = 8

Pair = tuple[int, int]
"""The indices of two points, the one that should be faster first."""


class PointTimes(NamedTuple):
    """The step times of one point, as far as they are known.

    Fields:
        expected: The prediction that the comparison is about.
        predicted, measured: Those of the job that ran, which may be a scale model.
    """

    expected: Seconds | None
    predicted: Seconds | None
    measured: Seconds | None


class PairRatios(NamedTuple):
    """The `PointTimes` of a pair's second point ÷ those of its first; NaN if one is unknown."""

    expected: Ratio
    predicted: Ratio
    measured: Ratio


def are_apart(first: Ratio, second: Ratio) -> bool:
    """Return whether two ratios differ by more than 20 %."""
    return max(first / second, second / first) > DECISIVE_RATIO


class RatioVerdicts(ABC):
    """The verdicts of a result with several points, on an emulated or a real network.

    Fields:
        subject, expectation: How the verdict names the comparison and its expected times.
        lost_rank: Why a launched job has ended early, if it has lost a process.
    """

    subject: ClassVar[str]
    expectation: ClassVar[str]
    is_interrupted: bool
    lost_rank: str = ""

    @property
    def are_losses_equal(self) -> bool | None:
        """Whether all losses equal a single process's; None if none were compared."""
        return None

    @property
    @abstractmethod
    def is_comm_as_predicted(self) -> bool:
        """Whether every run's communication equals its prediction."""

    @abstractmethod
    def _list_times(self) -> list[PointTimes]:
        """Return the times of every point. One without an expected time is in no pair."""

    @abstractmethod
    def _explain_unchecked(self, pair: Pair) -> str:
        """Return why a pair's runs say nothing about its expected ratio; empty if they do."""

    @abstractmethod
    def _list_core_shortages(self) -> list[CoreSupply | None]:
        """Return for every point the CPU cores of its run, if they were too few."""

    @property
    def median_error(self) -> Ratio | None:
        """The median absolute error of the finished points that got their CPU cores."""
        return median(self._errors) if self._errors else None

    @property
    def reversed_pairs(self) -> list[Pair]:
        """The pairs that were predicted at least 20 % apart, and ran in the other order."""
        ratios = (item for item in self._ratios.items() if not self._lacked_cores(item[0]))
        return [pair for pair, r in ratios if r.predicted >= DECISIVE_RATIO and r.measured < 1]

    @property
    def unchecked_pairs(self) -> dict[Pair, str]:
        """The pairs whose runs say nothing about their expected ratio, and why."""
        reasons = {}
        for pair in self._pairs:
            if reason := self._explain_unchecked(pair):
                reasons[pair] = reason
            elif self._lacked_cores(pair):
                reasons[pair] = NO_CORES
        return reasons

    @property
    def contradicted_pairs(self) -> list[Pair]:
        """The other pairs, if their measured ratio is over 20 % from the predicted one."""
        unchecked = self.unchecked_pairs
        checked = (pair for pair in self._pairs if pair not in unchecked)
        return [pair for pair in checked if are_apart(*self._ratios[pair][1:])]

    @property
    def verdict(self) -> Literal["confirmed", "contradicted", "not checked"]:
        """What the runs say of the comparison. It is confirmed only if every pair is."""
        if self.contradicted_pairs:
            return "contradicted"
        return "not checked" if self.unchecked_pairs or not self._pairs else "confirmed"

    @cached_property
    def _shortages(self) -> dict[int, CoreSupply]:
        return {index: each for index, each in enumerate(self._list_core_shortages()) if each}

    def _lacked_cores(self, pair: Pair) -> bool:
        return any(index in self._shortages for index in pair)

    @cached_property
    def _errors(self) -> list[Ratio]:
        return [
            abs(times.predicted / times.measured - 1)
            for index, times in enumerate(self._list_times())
            if times.predicted and times.measured and index not in self._shortages
        ]

    @cached_property
    def _ratios(self) -> dict[Pair, PairRatios]:
        times = [[time or nan for time in point] for point in self._list_times()]
        pairs = permutations(range(len(times)), 2)
        return {(a, b): PairRatios(*map(truediv, times[b], times[a])) for a, b in pairs}

    @cached_property
    def _pairs(self) -> list[Pair]:
        expected = {n: each.expected for n, each in enumerate(self._list_times()) if each.expected}
        return [*combinations(sorted(expected, key=expected.__getitem__), 2)]

    def _verdicts_to_json(self) -> dict[str, Any]:
        """Return the verdicts as JSON-serializable data; pairs are indices of points."""
        return {
            "verdict": self.verdict,
            "conclusion": "; ".join(map(describe_finding, self._list_verdict_findings())),
            "ledger_equal": self.is_comm_as_predicted,
            "is_interrupted": self.is_interrupted,
            "median_error": self.median_error,
            "reversed_pairs": [*map(list, self.reversed_pairs)],
            "contradicted_pairs": [*map(list, self.contradicted_pairs)],
            "unchecked_pairs": [*map(list, self.unchecked_pairs)],
        }

    def _list_verdict_findings(self) -> list[Finding]:
        """Return the verdict, and the pairs that it rests on."""
        pairs = self._pairs
        unchecked = self.unchecked_pairs
        text = f"the {self.subject} was {self.verdict}"
        if not pairs:
            return [Finding("verdict", text), Finding("reason", "a single point has none")]
        if self.verdict != "not checked":
            return [Finding("verdict", text), self._build_widest_pair_finding()]
        if len(unchecked) < len(pairs):
            text += f" for {len(unchecked)} of {len(pairs)} pairs, and confirmed for the others"
        figures = {"num_unchecked_pairs": len(unchecked), "num_pairs": len(pairs)}
        return [Finding("verdict", text, figures=figures), *self._iter_unchecked("reason")]

    def _build_widest_pair_finding(self) -> Finding:
        """Give the ratios of the pair that is furthest apart, which stands for the others."""
        pairs = self.contradicted_pairs or self._pairs
        pair = max(pairs, key=lambda pair: self._ratios[pair].expected)
        expected, _, measured = self._ratios[pair]
        tie_note = ", a tie" if expected < TIE_RATIO else ""
        text = (
            f"row {pair[1] + 1} takes {expected:.2f} times as long as row {pair[0] + 1}"
            f" {self.expectation}{tie_note}, and took {measured:.2f} times in the runs"
        )
        figures = {"ratio": expected, "measured_ratio": measured}
        return Finding("reason", text, rows=pair, figures=figures)

    def _iter_unchecked(self, kind: str, lead_in: str = "") -> Iterator[Finding]:
        pairs_by_reason: dict[str, list[Pair]] = {}
        for pair, reason in self.unchecked_pairs.items():
            pairs_by_reason.setdefault(reason, []).append(pair)
        for why, pairs in pairs_by_reason.items():
            yield _build_pair_finding(kind, lead_in + why, pairs)

    def _iter_run_findings(self) -> Iterator[Finding]:
        """Yield the verdict with its reasons, and what the runs show apart from it."""
        yield from self._list_verdict_findings()
        times = self._list_times()
        if self.verdict == "contradicted":
            yield from self._iter_unchecked("incomplete", "not checked, as ")
        if pairs := self.reversed_pairs:
            yield _build_pair_finding(
                "verdict", "predicted 20 % apart or more, but REVERSED", pairs
            )
        if self.is_interrupted:
            text = f"interrupted after {self._count_finished()} of {len(times)} points"
            yield Finding("incomplete", text)
        if (error := self.median_error) is not None:
            num_done = len(self._errors)
            subject = f"median error of {num_done} runs" if num_done > 1 else "error of the run"
            ledgers = "; ledgers equal" if self.is_comm_as_predicted else ""
            text = f"{subject}: {100 * error:.1f} %{ledgers}"
            yield Finding("verdict", text, figures={"median_error": error})
        yield from self._iter_shortage_findings()

    def _iter_shortage_findings(self) -> Iterator[Finding]:
        """Yield the findings of the worst shortage of each cause, for all rows that had one."""
        for is_busy in (True, False):
            supplies = {n: each for n, each in self._shortages.items() if each.is_busy == is_busy}
            if supplies:
                worst = min(supplies.values(), key=attrgetter("share"))
                yield from (replace(each, rows=tuple(supplies)) for each in worst.list_findings())

    def _count_finished(self) -> int:
        return sum(point.measured is not None for point in self._list_times())


def _build_pair_finding(kind: str, statement: str, pairs: Sequence[Pair]) -> Finding:
    rows = tuple(sorted({row for pair in pairs for row in pair}))
    names = _format_pairs(pairs)
    if KINDS[kind] == "answer":  # its `where` is not shown
        statement += f" ({names})"
    return Finding(kind, statement, rows=rows, where=names)


def _format_pairs(pairs: Sequence[Pair]) -> str:
    """Name pairs by their rows, as in `3 < 5` if row 3 should have been faster."""
    listed = [f"{fast + 1} < {slow + 1}" for fast, slow in pairs[:_MAX_LISTED]]
    text = f"rows {', '.join(listed)}"
    if len(pairs) > _MAX_LISTED:
        text += f" and {len(pairs) - _MAX_LISTED} more"
    return text
