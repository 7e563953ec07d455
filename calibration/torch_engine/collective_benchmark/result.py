"""A measured collective beside its prediction, as JSON and in nccl-tests' format."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from rehearsal.calibration.torch_engine.collective_benchmark.task import ELEMENT, Operation, Timed
from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult, bus_factor
from rehearsal.topologies.units import Bytes, Seconds, format_quantity, number_in

_COLUMNS = "{:>12}  {:>12}  {:>8}  {:>6}  {:>6}  {:>9}  {:>6}  {:>6}  {:>6}"
_HEADER = (
    ("size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong"),
    ("(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""),
)
_SUMMING = {"all-reduce", "reduce", "reduce-scatter", "push"}
_ROOTED = {"reduce", "broadcast", "gather", "scatter"}
_PER_RANK = {"all-gather", "reduce-scatter", "all-to-all", "gather", "scatter"}


@dataclass(frozen=True, slots=True)
class MeasuredPart:
    """One operation of the plan.

    Fields:
        pattern, algorithm: see `Operation`.
        time_s: of all calls on the slowest rank, in the median iteration [s].
        wrong: elements on all ranks; None if the pattern is not checked [1].
        wire_bytes: of all sends; None inside the backend's own collectives [B].
    """

    pattern: Pattern
    algorithm: str | None
    time_s: Seconds
    wrong: int | None
    wire_bytes: Bytes | None

    @classmethod
    def of(cls, operation: Operation, ranks: Sequence[Timed]) -> MeasuredPart:
        """Combine the measurements of all ranks."""
        slowest = map(max, zip(*(each.times for each in ranks), strict=True))
        wrong = [each.wrong for each in ranks if each.wrong is not None]
        sent = sum(each.wire_bytes for each in ranks) if operation.algorithm else None
        return cls(*operation, median(slowest), sum(wrong) if wrong else None, sent)


@dataclass(frozen=True, slots=True)
class MeasuredCollective:
    """A collective plan that ran.

    Fields:
        predicted: for the size that ran, which is a whole number of elements per rank.
        parts: in the order in which they ran.
        environment: device name, backend and library versions.
    """

    predicted: CollectiveResult
    parts: tuple[MeasuredPart, ...]
    environment: Mapping[str, str]

    @property
    def time_s(self) -> Seconds:
        """Time of all parts [s]."""
        return sum(part.time_s for part in self.parts)

    @property
    def is_ledger_equal(self) -> bool:
        """Whether all results are right, and algorithms sent the predicted bytes."""
        pairs = zip(self.parts, self.predicted.parts, strict=True)
        return all(
            not ours.wrong and ours.wire_bytes in {None, round(theirs.wire_bytes)}
            for ours, theirs in pairs
        )

    def to_json(self) -> dict[str, Any]:
        """Plain data in SI units."""
        speed = self.predicted.time_s / self.time_s
        algbw = self.predicted.plan.collective.size / self.time_s
        ranks = self.predicted.plan.num_ranks
        factor = sum(bus_factor(part.pattern, ranks) for part in self.parts)
        return {
            "collective_time_s": self.time_s,
            "algbw_bytes_per_s": algbw,
            "busbw_bytes_per_s": algbw * factor,
            "parts": [asdict(part) for part in self.parts],
            "environment": dict(self.environment),
            "ledger_equal": self.is_ledger_equal,
            "predicted": self.predicted.to_json(),
            "error": {"collective_time_s": speed - 1},
        }

    def text(self) -> str:
        """One nccl-tests table per operation, which `calibrate` can read as a log."""
        names = ", ".join(f"{key} {value}" for key, value in self.environment.items())
        lines = [f"# nRanks {self.predicted.plan.num_ranks}, {names}"]
        for part in self.parts:
            test = part.pattern.replace("all-to-all", "alltoall").replace("-", "_")
            algorithm = part.algorithm or "chosen by the backend"
            lines += ["#", f"# {test}_perf, algorithm {algorithm}"]
            lines += ["#" + _COLUMNS.format(*row)[1:].rstrip() for row in _HEADER]
            lines.append(_COLUMNS.format(*self._row(part)))
        return "\n".join(lines)

    def comparison(self) -> str:
        """The tables, followed by the prediction."""
        predicted, measured = self.predicted.time_s, self.time_s
        verdict = "results are correct, and sends equal the prediction"
        if all(part.wire_bytes is None for part in self.parts):
            verdict = "results are correct"
        if not self.is_ledger_equal:
            verdict = "UNEQUAL: a result is wrong, or sends differ from the prediction"
        return (
            f"{self.text()}\n\n"
            f"predicted {format_quantity(predicted, 's')}, measured"
            f" {format_quantity(measured, 's')}, error"
            f" {100 * (predicted / measured - 1):+.1f} %\n"
            f"communication: {verdict}"
        )

    def _row(self, part: MeasuredPart) -> tuple[Any, ...]:
        """The columns of one call."""
        plan = self.predicted.plan
        calls, ranks = plan.collective.calls, plan.num_ranks
        size, time = round(plan.collective.size / calls), part.time_s / calls
        algbw = number_in(size / time, "GB/s")
        return (
            size,
            size // ELEMENT // (ranks if part.pattern in _PER_RANK else 1),
            "float",
            "sum" if part.pattern in _SUMMING else "none",
            0 if part.pattern in _ROOTED else -1,
            f"{number_in(time, 'us'):.1f}",
            f"{algbw:.2f}",
            f"{algbw * bus_factor(part.pattern, ranks):.2f}",
            "N/A" if part.wrong is None else part.wrong,
        )
