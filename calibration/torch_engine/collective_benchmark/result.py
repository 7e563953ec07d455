"""A measured collective and its prediction, as JSON and in nccl-tests' format."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from rehearsal.calibration.torch_engine.collective_benchmark.task import (
    DTYPE_BYTES,
    CollectiveOperation,
    OperationTiming,
)
from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.prediction.collective_benchmark.result import CollectiveResult, bus_factor
from rehearsal.topologies.units import Bytes, Seconds, convert_to_unit, format_quantity

_ROW_FORMAT = "{:>12}  {:>12}  {:>8}  {:>6}  {:>6}  {:>9}  {:>6}  {:>6}  {:>6}"
_HEADER = (
    ("size", "count", "type", "redop", "root", "time", "algbw", "busbw", "#wrong"),
    ("(B)", "(elements)", "", "", "", "(us)", "(GB/s)", "(GB/s)", ""),
)
_REDUCING_PATTERNS = {"all-reduce", "reduce", "reduce-scatter", "push"}
_ROOTED_PATTERNS = {"reduce", "broadcast", "gather", "scatter"}
_PER_RANK_COUNT_PATTERNS = {"all-gather", "reduce-scatter", "all-to-all", "gather", "scatter"}


@dataclass(frozen=True, slots=True)
class MeasuredOperation:
    """The measurement of one operation; the field names are JSON keys.

    Fields:
        algorithm: None for the backend's own collective.
        time_s: Time of all calls on the slowest rank, in the median iteration.
        wrong: Wrong elements on all ranks. None if the pattern is not checked.
        wire_bytes: Bytes of all sends. None for the backend's own collectives.
    """

    pattern: CollectivePattern
    algorithm: str | None
    time_s: Seconds
    wrong: int | None
    wire_bytes: Bytes | None

    @classmethod
    def from_ranks(
        cls, operation: CollectiveOperation, timings: Sequence[OperationTiming]
    ) -> MeasuredOperation:
        """Combine the measurements of all ranks."""
        max_times = map(max, zip(*(timing.times for timing in timings), strict=True))
        wrong_counts = [timing.num_wrong for timing in timings if timing.num_wrong is not None]
        wire_bytes = sum(timing.wire_bytes for timing in timings) if operation.algorithm else None
        return cls(
            *operation, median(max_times), sum(wrong_counts) if wrong_counts else None, wire_bytes
        )


@dataclass(frozen=True, slots=True)
class MeasuredCollective:
    """The measurement of a collective plan.

    Fields:
        predicted: Prediction for the size that ran, in whole elements per rank.
        environment: Device name, backend and library versions.
    """

    predicted: CollectiveResult
    operations: tuple[MeasuredOperation, ...]
    environment: Mapping[str, str]

    @property
    def time_s(self) -> Seconds:
        """Total time of all operations [s]."""
        return sum(operation.time_s for operation in self.operations)

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether all results are correct, and algorithms sent the predicted bytes."""
        pairs = zip(self.operations, self.predicted.parts, strict=True)
        return all(
            not measured.wrong and measured.wire_bytes in {None, round(predicted.wire_bytes)}
            for measured, predicted in pairs
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI units."""
        time_ratio = self.predicted.time_s / self.time_s
        algbw = self.predicted.plan.collective.size / self.time_s
        num_ranks = self.predicted.plan.num_ranks
        busbw_factor = sum(
            bus_factor(operation.pattern, num_ranks) for operation in self.operations
        )
        return {
            "collective_time_s": self.time_s,
            "algbw_bytes_per_s": algbw,
            "busbw_bytes_per_s": algbw * busbw_factor,
            "parts": [asdict(operation) for operation in self.operations],
            "environment": dict(self.environment),
            "ledger_equal": self.is_comm_as_predicted,
            "predicted": self.predicted.to_json(),
            "error": {"collective_time_s": time_ratio - 1},
        }

    def text(self) -> str:
        """Format one nccl-tests table per operation, which `calibrate` can read."""
        environment = ", ".join(f"{key} {value}" for key, value in self.environment.items())
        lines = [f"# nRanks {self.predicted.plan.num_ranks}, {environment}"]
        for operation in self.operations:
            test_name = operation.pattern.replace("all-to-all", "alltoall").replace("-", "_")
            algorithm = operation.algorithm or "chosen by the backend"
            lines += ["#", f"# {test_name}_perf, algorithm {algorithm}"]
            lines += ["#" + _ROW_FORMAT.format(*row)[1:].rstrip() for row in _HEADER]
            lines.append(_ROW_FORMAT.format(*self._table_row(operation)))
        return "\n".join(lines)

    def format_comparison(self) -> str:
        """Format the tables, followed by the prediction."""
        predicted, measured = self.predicted.time_s, self.time_s
        verdict = "results are correct, and sends equal the prediction"
        if all(operation.wire_bytes is None for operation in self.operations):
            verdict = "results are correct"
        if not self.is_comm_as_predicted:
            verdict = "UNEQUAL: a result is wrong, or sends differ from the prediction"
        return (
            f"{self.text()}\n\n"
            f"predicted {format_quantity(predicted, 's')}, measured"
            f" {format_quantity(measured, 's')}, error"
            f" {100 * (predicted / measured - 1):+.1f} %\n"
            f"communication: {verdict}"
        )

    def _table_row(self, operation: MeasuredOperation) -> tuple[Any, ...]:
        """Return the nccl-tests columns of one call."""
        plan = self.predicted.plan
        calls, num_ranks = plan.collective.calls, plan.num_ranks
        size, time = round(plan.collective.size / calls), operation.time_s / calls
        algbw = convert_to_unit(size / time, "GB/s")
        num_blocks = num_ranks if operation.pattern in _PER_RANK_COUNT_PATTERNS else 1
        return (
            size,
            size // DTYPE_BYTES // num_blocks,
            "float",
            "sum" if operation.pattern in _REDUCING_PATTERNS else "none",
            0 if operation.pattern in _ROOTED_PATTERNS else -1,
            f"{convert_to_unit(time, 'us'):.1f}",
            f"{algbw:.2f}",
            f"{algbw * bus_factor(operation.pattern, num_ranks):.2f}",
            "N/A" if operation.wrong is None else operation.wrong,
        )
