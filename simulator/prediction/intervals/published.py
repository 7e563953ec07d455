"""Intervals as they are stored: errors of published rows, by kind and source.

`python -m rehearsal.calibration.scoring.intervals` writes the file, and says how.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.calibrated import narrowing, runs_on
from rehearsal.simulator.prediction.intervals.kinds import Kind, collective_kind, kind_of
from rehearsal.simulator.prediction.intervals.probing import effects
from rehearsal.simulator.prediction.intervals.regimes import has_regime, regime_of
from rehearsal.simulator.prediction.step.job import ScheduledPlan
from rehearsal.topologies.units import Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
    from rehearsal.simulator.prediction.results.metrics import Breakdown

FORMAT = 2
"""Format of the file that is written, and the only one that is read."""

FILE = Path(__file__).with_name("published.json")


@dataclass(frozen=True, slots=True)
class Interval:
    """Where nine of ten measured times lie beside their prediction.

    Fields:
        kind: of prediction.
        low, high: measured ÷ predicted - 1 [1].
        is_measured: whether it rests on measurements of such plans.
        widening: how many times as wide as without messages [1].
    """

    kind: Kind
    low: Ratio
    high: Ratio
    is_measured: bool = True
    widening: Ratio = 1.0

    @property
    def basis(self) -> str:
        """The same in a word."""
        return "measured" if self.is_measured else "assumed"

    def holds(self, error: float) -> bool:
        """Whether a measured ÷ predicted - 1 lies within."""
        return self.low <= error <= self.high

    def widened(self, times: Ratio) -> Interval:
        """The interval of a step with messages, from that of one without."""
        low, high = times * self.low, times * self.high
        return Interval(self.kind, low, high, self.is_measured, times)

    def calibrated(self, share: Ratio) -> Interval:
        """The interval after calibration: `share` times as wide, on a log scale."""
        low, high = ((1 + end) ** share - 1 for end in (max(self.low, -1), self.high))
        return Interval("calibrated", low, high, self.is_measured)

    def around(self, time: Seconds) -> tuple[Seconds, Seconds]:
        """Both ends for a predicted time [s]."""
        return (1 + self.low) * time, (1 + self.high) * time


@dataclass(frozen=True, slots=True)
class Published:
    """What the file says.

    Fields:
        fitted: names of profiles with constants from steps, by kind of network.
        intervals: by kind; of a step without messages, where `twice_at` has the kind.
        twice_at: share of a step that waits for messages where the interval is twice as
            wide as without, for kinds whose width depends on it [1].
        covered: share of a source's rows that lie in the interval of all other sources,
            as the mean over the sources of a kind [1].
        errors: measured ÷ predicted - 1, over the `widening` of the row, by kind and
            source [1].
    """

    fitted: Mapping[str, frozenset[str]]
    intervals: Mapping[Kind, Interval]
    twice_at: Mapping[Kind, Ratio]
    covered: Mapping[Kind, Ratio]
    errors: Mapping[Kind, Mapping[str, tuple[float, ...]]]


@cache
def published() -> Published:
    """The stored intervals."""
    return parse(json.loads(FILE.read_text("utf-8")))


def parse(content: Mapping[str, Any]) -> Published:
    """Stored intervals in plain data.

    Raises:
        ValueError: they are in another format.
    """
    if content.get("format") != FORMAT:
        raise ValueError(
            f"format {content.get('format')} of {FILE.name} is not {FORMAT}: rewrite"
            " it with `python -m rehearsal.calibration.scoring.intervals`"
        )
    kinds = content["kinds"]
    return Published(
        fitted={name: frozenset(on) for name, on in content["fitted"].items()},
        intervals={
            kind: Interval(kind, each["low"], each["high"], kind != "assumed")
            for kind, each in kinds.items()
        },
        twice_at={kind: each["twice_at"] for kind, each in kinds.items() if "twice_at" in each},
        covered={kind: each["covered"] for kind, each in kinds.items()},
        errors={
            kind: {source: tuple(errors) for source, errors in each["errors"].items()}
            for kind, each in kinds.items()
        },
    )


def widening(twice_at: Ratio, parts: Breakdown) -> Ratio:
    """How many times as wide as without messages a step's interval is [1].

    1 + exposed communication / (step time · `twice_at`)

    Kernels that were measured are known, and messages are not.
    """
    return 1 + parts.exposed_communication_s / (parts.total * twice_at)


def step_interval(plan: Plan, job: ScheduledPlan, parts: Callable[[], Breakdown]) -> Interval:
    """Interval of a predicted step.

    Args:
        plan: of everything, where workers are apart.
        job: that was priced; then one worker's.
        parts: of the step; only called if the width depends on them.
    """
    interval = _uncalibrated(plan, job, parts)
    runs = runs_on(job.profile, job.cluster.device)
    if runs is None or plan.is_run:
        return interval
    _, own = effects(plan, job.profile.parameters)
    return interval.calibrated(narrowing(plan, own, runs))


def _uncalibrated(plan: Plan, job: ScheduledPlan, parts: Callable[[], Breakdown]) -> Interval:
    stored, own = published(), job.profile.error
    if own is not None:
        is_measured = job.model.family in own.families
        return Interval("profile", own.low, own.high, is_measured)
    if has_regime(plan, job.profile):
        return stored.intervals[regime_of(job)]
    kind = kind_of(plan, job.model, job.cluster, job.profile, stored.fitted)
    interval, twice_at = stored.intervals[kind], stored.twice_at.get(kind)
    return interval.widened(widening(twice_at, parts())) if twice_at else interval


def collective_interval(plan: CollectivePlan) -> Interval:
    """Interval of a predicted collective."""
    has_graph, num_nodes = plan.cluster.has_graph, plan.cluster.nodes
    return published().intervals["assumed" if has_graph else collective_kind(num_nodes)]
