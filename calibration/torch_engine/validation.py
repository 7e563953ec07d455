"""`simulate validate`: a prediction and a real run of the same plan, side by side."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from rehearsal.calibration.torch_engine.measurement import Measured
from rehearsal.calibration.torch_engine.plan_keys import change_lines
from rehearsal.calibration.torch_engine.running import Options, as_run, run
from rehearsal.calibration.torch_engine.text import environment_lines
from rehearsal.simulator.api import Result, simulate
from rehearsal.simulator.output.reporting.terms import counted
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.topologies.units import Bytes, Ratio, format_quantity

_ROUNDING = 1e-13  # of sums in another order

Unequal = list[tuple[LedgerRow | None, LedgerRow | None]]
"""Ledger rows that differ: predicted and measured, None where one is missing."""


def unequal_rows(predicted: Iterable[LedgerRow], measured: Iterable[LedgerRow]) -> Unequal:
    """The rows in which two ledgers differ."""
    ours, theirs = (
        {(row.op, row.axis): row for row in ledger if row.count} for ledger in (predicted, measured)
    )
    pairs = ((ours.get(key), theirs.get(key)) for key in sorted({*ours, *theirs}))
    return [pair for pair in pairs if pair[0] != pair[1]]


class Row(NamedTuple):
    """One figure, predicted and measured.

    Fields:
        name: as in JSON.
        predicted, measured: in SI base units; None where it was not measured.
        unit: of both.
    """

    name: str
    predicted: float
    measured: float | None
    unit: str

    @property
    def error(self) -> Ratio | None:
        """(predicted - measured) / measured; None without a measurement [1]."""
        if not self.measured:
            return None
        return (self.predicted - self.measured) / self.measured


@dataclass(frozen=True, slots=True)
class Comparison:
    """A plan, its prediction and its run.

    Fields:
        name: of the plan, as it was given.
        predicted: under the rules of what ran.
        measured: what ran.
    """

    name: str
    predicted: Result
    measured: Measured

    @property
    def is_ledger_equal(self) -> bool:
        """Whether bytes and counts are the same in every row."""
        return not self.unequal

    @property
    def unequal(self) -> Unequal:
        """Rows that differ: predicted and measured; those left to chance do not."""
        return unequal_rows(
            map(self._of_the_living, _messages(self.predicted)),
            (row for row in self.measured.ledger if row not in self.by_chance),
        )

    def _of_the_living(self, row: LedgerRow) -> LedgerRow:
        """Predicted messages without those of workers that ended."""
        deaths, count = len(self.measured.deaths), self.measured.world_size
        if not deaths:
            return row
        left = 1 - deaths / count
        return replace(row, bytes=left * row.bytes, count=round(left * row.count))

    @property
    def by_chance(self) -> dict[LedgerRow, Bytes]:
        """What was sent in numbers left to chance, with the mean that is predicted."""
        run = self.predicted.run
        if run is None:
            return {}
        keys = run.plan.synchronization
        rows = (row for row in self.measured.ledger if row.op in keys.spec.variable_messages(keys))
        steps = float(self.measured.period)
        if keys.portions:
            steps *= keys.portions / run.workers.count
        return {row: run.mean_bytes(row.op) * steps for row in rows}

    @property
    def rows(self) -> list[Row]:
        """The figures side by side."""
        ours, theirs = self.predicted, self.measured
        parts = theirs.parts
        cut = ours.breakdown
        waiting = cut.bubble_s + cut.synchronization_s + cut.host_s + cut.other_s
        waiting = waiting if waiting > _ROUNDING * ours.step_time_s else 0.0
        exposed = parts.exposed_communication_s if parts else None
        return [
            Row("step_time_s", ours.step_time_s, theirs.step_time_s, "s"),
            Row("compute_s", cut.compute_s, parts and parts.compute_s, "s"),
            Row("exposed_communication_s", cut.exposed_communication_s, exposed, "s"),
            Row("other_s", waiting, parts and parts.other_s, "s"),
            Row("samples_per_s", ours.samples_per_s, theirs.samples_per_s, "1"),
        ]

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        predicted = self.predicted.to_json()
        return {
            "plan": self.name,
            "ledger_equal": self.is_ledger_equal,
            "predicted": predicted,
            "measured": self.measured.to_json(),
            "error": {row.name: row.error for row in self.rows},
        }


def _messages(predicted: Result) -> Iterable[LedgerRow]:
    """Messages of a step; of a period, if workers exchange parameters.

    Then those of a worker's own devices are predicted for one worker and step.
    """
    run = predicted.run
    if run is None or not run.plan.synchronization.spec.is_relaxed:
        return predicted.ledger
    steps = run.plan.synchronization.portions or run.period
    sums = {(row.op, row.axis): row for row in run.exchanged}
    for row in predicted.ledger:
        beside = sums.get((row.op, row.axis), replace(row, bytes=0.0, count=0))
        size, count = steps * row.bytes + beside.bytes, steps * row.count + beside.count
        sums[row.op, row.axis] = replace(row, bytes=size, count=count)
    return sums.values()


def compare(name: str, plan: Plan, options: Options) -> Comparison:
    """Predict a plan, then run it."""
    is_real = options.compute == "real" or plan.synchronization.spec.is_relaxed
    predicted = simulate(as_run(plan) if is_real else plan, is_folded=is_real, seed=options.seed)
    return Comparison(name, predicted, run(plan, options))


@dataclass(frozen=True, slots=True)
class Validation:
    """Several plans, predicted and run."""

    comparisons: Sequence[Comparison]

    @property
    def is_ledger_equal(self) -> bool:
        """Whether all plans sent what was predicted."""
        return all(comparison.is_ledger_equal for comparison in self.comparisons)

    def to_json(self) -> dict[str, Any]:
        """Plain data."""
        return {
            "ledger_equal": self.is_ledger_equal,
            "plans": [comparison.to_json() for comparison in self.comparisons],
        }

    def text(self) -> str:
        """A table a plan, or one line each of many."""
        if len(self.comparisons) == 1:
            return _table(self.comparisons[0])
        width = max(len(comparison.name) for comparison in self.comparisons)
        head = f"{'plan':<{width}}  {'predicted':>11}  {'measured':>11}  {'error':>8}"
        return "\n".join(
            [
                f"{head}  communication",
                *(_line(comparison, width) for comparison in self.comparisons),
                *(
                    line
                    for each in self.comparisons
                    for line in change_lines(
                        each.measured.changes, f"the run and prediction of {each.name}"
                    )
                ),
                *dict.fromkeys(
                    line
                    for comparison in self.comparisons
                    for line in environment_lines(comparison.measured)
                ),
            ]
        )


def validate(
    plans: Sequence[tuple[str, Plan]],
    options: Options,
    each_done: Callable[[Comparison], None] = lambda _: None,
) -> Validation:
    """Predict and run plans one after the other.

    Args:
        plans: with their names.
        options: of all runs.
        each_done: told of each that has ended.
    """
    comparisons = []
    for name, plan in plans:
        comparisons.append(compare(name, plan, options))
        each_done(comparisons[-1])
    return Validation(comparisons)


def _line(comparison: Comparison, width: int) -> str:
    row = comparison.rows[0]
    figures = f"{_said(row.predicted, 's'):>11}  {_said(row.measured, 's'):>11}"
    word = "equal" if comparison.is_ledger_equal else "UNEQUAL"
    return f"{comparison.name:<{width}}  {figures}  {_percent(row.error):>8}  {word}"


def _table(comparison: Comparison) -> str:
    """Figures of one plan, its intervals and its ledger."""
    head = f"{'':<24}{'predicted':>14}{'measured':>14}{'error':>10}"
    lines = [comparison.name, "", head]
    for row in comparison.rows:
        name = row.name.removesuffix("_s").replace("_", " ")
        if row.name == "samples_per_s":
            name = "samples/s"
        figures = f"{_said(row.predicted, row.unit):>14}{_said(row.measured, row.unit):>14}"
        lines.append(f"{name:<24}{figures}{_percent(row.error):>10}")
    both = (comparison.predicted.interval_s, comparison.measured.interval_s)
    spans = [" … ".join(format_quantity(end, "s") for end in interval) for interval in both]
    num_steps = len(comparison.measured.times) * comparison.measured.period
    worth = "90 % interval" if comparison.predicted.is_interval_measured else "assumed"
    lines += [
        "error = predicted / measured - 1",
        "",
        f"predicted interval      {spans[0]} ({worth})",
        f"measured interval       {spans[1]} ({num_steps} steps)",
        *environment_lines(comparison.measured),
        "",
        *change_lines(comparison.measured.changes),
        *_ledger_lines(comparison),
    ]
    lines += [
        f"rank {death.rank} {death.how}; the other ranks continued"
        for death in comparison.measured.deaths
    ]
    return "\n".join(lines)


def _ledger_lines(comparison: Comparison) -> list[str]:
    by_chance = comparison.by_chance
    exact = [row for row in comparison.measured.ledger if row not in by_chance]
    lines = ledger_lines(exact, comparison.unequal)
    if by_chance and comparison.is_ledger_equal:
        lines.append("randomized communication (not compared exactly):")
        lines += [
            f"{_sent(row)}, {format_quantity(mean, 'B')} predicted on average"
            for row, mean in by_chance.items()
        ]
    return lines


def ledger_lines(measured: Iterable[LedgerRow], unequal: Unequal) -> list[str]:
    """A measured ledger for a report, or the rows that differ from the prediction."""
    if not unequal:
        head = "communication: equal to the prediction in bytes and call counts"
        return [head, *map(_sent, measured)]
    lines = ["communication: UNEQUAL to the prediction"]
    for ours, theirs in unequal:
        row = ours or theirs
        assert row is not None, "one of them is there"
        said = [
            f"{ledger_row.bytes:.0f} B in {counted(ledger_row.count, 'call')}"
            if ledger_row
            else "none"
            for ledger_row in (ours, theirs)
        ]
        lines.append(f"  {row.op} {row.axis}: predicted {said[0]}, sent {said[1]}")
    return lines


def _sent(row: LedgerRow) -> str:
    size = format_quantity(row.bytes, "B")
    return f"  {row.op:<20}{row.axis:<14}{row.count:>6}{size:>12}"


def _said(value: float | None, unit: str) -> str:
    return "-" if value is None else format_quantity(value, unit)


def _percent(error: Ratio | None) -> str:
    return "-" if error is None else f"{100 * error:+.1f} %"
