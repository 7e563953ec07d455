"""What a real run measured, as records and as JSON; the counterpart of a prediction."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import accumulate
from statistics import harmonic_mean, median
from typing import Any, NamedTuple

from rehearsal.calibration.torch_engine.apart.plans import devices_each
from rehearsal.calibration.torch_engine.plan_keys import Change
from rehearsal.calibration.torch_engine.processes.failures import Death
from rehearsal.calibration.torch_engine.task import Report, Spans, ledger_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.topologies.units import Bytes, Count, Flop, PerSecond, Ratio, Seconds


class Parts(NamedTuple):
    """Where a step's time went, averaged over ranks; the parts add up to it [s each].

    Fields:
        compute_s: torch computes.
        exposed_communication_s: it does not, and something of this rank is on its way:
            a collective, or what it sends. What it waits to receive is not.
        other_s: neither: Python, a bubble, or waiting for others.
    """

    compute_s: Seconds
    exposed_communication_s: Seconds
    other_s: Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """A plan that ran.

    Fields:
        times: of every timed step, until the last rank had ended it; of workers that
            are apart, in which all together did as many steps as there are workers, in
            every timed period [s].
        warm_up: steps before them [1].
        world_size: ranks [1].
        samples, tokens: of one step [1].
        ledger: what was sent in one step, or in a period of workers that are apart.
        flop: of all ranks in one step; None where nothing computed [FLOP].
        parameters: that all ranks hold [1].
        memory_peak_bytes: of the fullest rank: the allocator's peak on a GPU, the sum
            of live tensors on a CPU; None as above [B].
        memory_reserved_bytes: the allocator's peak with its cache; None on a CPU [B].
        environment: device name, backend and library versions, as rank 0 saw them.
        parts: of the median step, None if not taken apart [s].
        losses: of every step.
        spans: of one step, by rank.
        period: steps of workers that are apart, from one exchange to the next [1].
        deaths: of workers that the others went on without.
        rates: steps that each worker does in a second, until the first has ended.
        staleness: how often servers applied a gradient so many updates after its
            parameters were read.
        lost: share of steps whose gradients servers refused [1].
        changes: plan keys that the backend replaced.
    """

    times: tuple[Seconds, ...]
    warm_up: int
    world_size: int
    samples: Count
    tokens: Count
    ledger: tuple[LedgerRow, ...]
    flop: Flop | None = None
    parameters: Count | None = None
    memory_peak_bytes: Bytes | None = None
    memory_reserved_bytes: Bytes | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    parts: Parts | None = None
    losses: tuple[float, ...] = ()
    spans: tuple[Spans, ...] = ()
    period: int = 1
    deaths: tuple[Death, ...] = ()
    rates: tuple[PerSecond, ...] = ()
    staleness: Mapping[int, int] = field(default_factory=dict)
    lost: Ratio = 0.0
    changes: tuple[Change, ...] = ()

    @property
    def step_time_s(self) -> Seconds:
        """The median step [s]."""
        return median(self.times)

    @property
    def interval_s(self) -> tuple[Seconds, Seconds]:
        """The fastest and the slowest step [s]."""
        return min(self.times), max(self.times)

    @property
    def samples_per_s(self) -> PerSecond:
        """Throughput of the median step."""
        return self.samples / self.step_time_s

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
        return {
            "status": "completed",
            "engine": "torch",
            "step_time_s": self.step_time_s,
            "interval_s": list(self.interval_s),
            "step_times_s": list(self.times),
            "warm_up_steps": self.warm_up,
            "samples_per_s": self.samples_per_s,
            "tokens_per_s": self.tokens / self.step_time_s,
            "world_size": self.world_size,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_reserved_bytes": self.memory_reserved_bytes,
            "environment": dict(self.environment),
            "flop": self.flop,
            "parameters": self.parameters,
            "breakdown": self.parts._asdict() if self.parts else None,
            "changed_keys": [change._asdict() for change in self.changes],
            "losses": list(self.losses),
            "ledger": [asdict(row) for row in self.ledger],
            **({"period": self.period} if self.period > 1 else {}),
            **({"deaths": [death._asdict() for death in self.deaths]} if self.deaths else {}),
            **({"steps_per_s": list(self.rates)} if self.rates else {}),
            **({"lost": self.lost} if self.lost else {}),
            **(
                {"staleness": {str(n): k for n, k in sorted(self.staleness.items())}}
                if self.staleness
                else {}
            ),
        }


def measured_of(plan: Plan, warm_up: int, answers: Sequence[Report | Death]) -> Measured:
    """Measurement that the reports of all ranks add up to.

    Of hosts that serve devices only their times and what they sent count.

    Args:
        plan: that ran.
        warm_up: steps before any was timed [1].
        answers: reports of all processes, devices first; of workers that others went on
            without, how they ended.
    """
    deaths = tuple(each for each in answers if isinstance(each, Death))
    reports = [each for each in answers if not isinstance(each, Death)]
    left = plan.world_size - len(deaths)
    devices = reports[:left]
    is_apart = plan.synchronization.spec.is_relaxed
    staleness = next((each.staleness for each in reports if each.staleness), {})
    dropped = max(report.dropped for report in reports)
    lost = dropped / (dropped + sum(staleness.values())) if dropped else 0.0
    if is_apart:
        together = zip(*(report.times for report in devices), strict=True)
        useful = (1 - lost) * left / plan.world_size
        times = tuple(harmonic_mean(each) / useful for each in together)
    else:
        together = zip(*(report.times for report in reports), strict=True)
        times = tuple(max(step) for step in together)
    losses = next((report.losses for report in reports if report.losses), ())
    return Measured(
        times=times,
        warm_up=warm_up,
        world_size=plan.world_size,
        samples=plan.batch.global_,
        tokens=plan.batch.global_ * plan.build_model().tokens_per_sample,
        ledger=ledger_of(reports),
        flop=sum(report.flop for report in devices),
        parameters=sum(report.parameters for report in devices),
        memory_peak_bytes=max(each.allocated_peak or each.memory_peak for each in devices),
        memory_reserved_bytes=max(each.reserved_peak or 0 for each in devices) or None,
        environment=devices[0].environment,
        parts=_parts([report.spans for report in devices], median(times)),
        losses=losses,
        spans=tuple(report.spans for report in devices),
        period=plan.synchronization.cycle_steps,
        deaths=deaths,
        rates=_rates([own.times for own in devices[:: devices_each(plan)]]) if is_apart else (),
        staleness=staleness,
        lost=lost,
    )


def _rates(times: Sequence[Sequence[Seconds]]) -> tuple[PerSecond, ...]:
    """Steps a second of each worker while all are at work.

    Args:
        times: of a step in each period of each worker, all of which began at once [s].
    """
    end = min(map(sum, times))
    return tuple(_done(own, end) / end for own in times)


def _done(times: Sequence[Seconds], moment: Seconds) -> Count:
    """Steps done by a moment, if periods were steps [1]."""
    ends = list(accumulate(times, initial=0.0))
    whole = bisect_right(ends, moment) - 1
    if whole == len(times):
        return whole
    return whole + (moment - ends[whole]) / times[whole]


def _parts(ranks: Sequence[Spans], step_time: Seconds) -> Parts:
    """Parts of the median step, in the proportions of the step taken apart.

    Looking at it slowed that one down.
    """
    sums = [0.0, 0.0]
    for spans in ranks:
        end = max((span.end for span in spans), default=1.0)
        compute = [(s.begin, s.end) for s in spans if s.stream == "compute"]
        moved = [(s.begin, s.end) for s in spans if s.stream == "communication"]
        busy, either = _length(compute), _length([*compute, *moved])
        sums[0] += busy / end
        sums[1] += (either - busy) / end
    computed, sent = (step_time * share / len(ranks) for share in sums)
    return Parts(computed, sent, step_time - computed - sent)


def _length(intervals: Sequence[tuple[Seconds, Seconds]]) -> Seconds:
    """Length of the union of some intervals [s]."""
    covered, reached = 0.0, 0.0
    for begin, end in sorted(intervals):
        covered += max(0.0, end - max(begin, reached))
        reached = max(reached, end)
    return covered
