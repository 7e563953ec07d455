"""`compare_trace`: measured and predicted time of each component of a step."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.api import Result, simulate
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.topologies.units import Seconds, format_quantity

_SIGNIFICANT_DIGITS = 3


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class TraceComparison:
    """Result of `compare_trace`: measured and predicted times of one step.

    Fields:
        trace: the mean step of the traced GPU or process.
        prediction: the plan's prediction; its breakdown is averaged over GPUs.
    """

    trace: TracedStep
    prediction: Result

    @property
    def rows(self) -> list[dict[str, Any]]:
        """Measured and predicted seconds per component; None where not available."""
        column_names = ("part", "trace_s", "predicted_s")
        return [dict(zip(column_names, row, strict=True)) for row in self._iter_components()]

    @property
    def notes(self) -> list[str]:
        """Warnings that the trace may come from a different job than the plan."""
        traced_world_size, planned_world_size = (
            self.trace.world_size,
            self.prediction.plan.world_size,
        )
        if traced_world_size in {None, planned_world_size}:
            return []
        return [
            (
                f"the trace has a world size of {traced_world_size},"
                f" but the plan has {planned_world_size}"
            )
        ]

    def text(self) -> str:
        """Return the table that `simulate compare` prints for a trace."""
        table_rows = [("", "trace", "predicted", "error")]
        for name, measured, predicted in self._iter_components():
            error_text = (
                f"{predicted / measured - 1:+.0%}" if predicted is not None and measured else ""
            )
            label = name.replace(" under way", " total")  # `rows` keeps its names
            table_rows.append((label, _format_time(measured), _format_time(predicted), error_text))
        steps_text = f"{self.trace.num_steps} step{'s' * (self.trace.num_steps > 1)}"
        heading = f"{self.prediction.plan.title or 'the plan'} vs. {self.trace.source}"
        statistic_name = "median" if self.trace.is_median else "mean"
        legend = [
            (
                f"trace: {statistic_name} of {steps_text}; prediction: mean over GPUs; error ="
                " predicted / trace - 1"
            )
        ]
        if not self.trace.is_median:
            legend.append(
                "exposed: not overlapped with compute; total: exposed and overlapped time"
            )
        notes = [f"note: {note}" for note in self.notes]
        return "\n".join(
            [f"{heading}\n", *align_columns(table_rows, num_left=1), "", *notes, *legend]
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "engine": self.prediction.engine,
            "trace": asdict(self.trace),
            "parts": self.rows,
            "notes": self.notes,
        }

    @override
    def __repr__(self) -> str:
        return f"<TraceComparison: {self.trace.source}>"

    def _iter_components(self) -> Iterator[tuple[str, Seconds | None, Seconds | None]]:
        """Yield the name, measured time and predicted time of each component of the step."""
        trace, breakdown = self.trace, self.prediction.breakdown
        comm_table, overlap_slowdown_time = self.prediction.messages
        uncontended_by_kind: dict[str, Seconds] = defaultdict(float)
        exposed_by_kind: dict[str, Seconds] = defaultdict(float)
        for row in comm_table:
            uncontended_by_kind[row.kind.op] += row.alone_s
            exposed_by_kind[row.kind.op] += row.exposed_s
        yield "step", trace.step_time_s, self.prediction.step_time_s
        if trace.is_median:
            return
        # A trace counts the slowdown from overlapped communication as compute.
        yield "compute", trace.compute_s, breakdown.compute_s + overlap_slowdown_time
        for kind in _sort_collective_types(trace.exposed_s or {}, exposed_by_kind):
            measured = None if trace.exposed_s is None else trace.exposed_s.get(kind, 0.0)
            yield f"exposed {kind}", measured, exposed_by_kind.get(kind, 0.0)
        idle_time = breakdown.total - breakdown.compute_s - breakdown.exposed_communication_s
        yield "idle", trace.idle_s, idle_time
        for kind in _sort_collective_types(trace.under_way_s, uncontended_by_kind):
            measured = trace.under_way_s.get(kind, 0.0)
            yield f"{kind} under way", measured, uncontended_by_kind.get(kind, 0.0)


def compare_trace(
    plan: Plan,
    trace: str | os.PathLike[str],
    *,
    num_steps: int | None = None,
    engine: Engine = "event",
) -> TraceComparison:
    """Compare a profiler trace with the prediction for the same job.

    Args:
        plan: the plan of the traced job.
        trace: path to a PyTorch profiler trace, a Horovod Timeline or a Megatron log.
        num_steps: number of steps in the trace, if it has no step markers.
        engine: `event` or `analytical`, as in `simulate`.

    Raises:
        PlanError: the file is not a supported trace.
    """
    traced = read_trace(trace, to_builtin_types(num_steps))
    return TraceComparison(traced, simulate(plan, engine=engine))


def _sort_collective_types(
    measured: Mapping[str, Seconds], predicted: Mapping[str, Seconds]
) -> list[str]:
    """Return all measured and predicted collective types, the most time-consuming first."""
    max_time_by_kind = {
        kind: max(measured.get(kind, 0.0), predicted.get(kind, 0.0))
        for kind in {*measured, *predicted}
    }
    return sorted(max_time_by_kind, key=lambda kind: (-max_time_by_kind[kind], kind))


def _format_time(time: Seconds | None) -> str:
    return "–" if time is None else format_quantity(time, "s", _SIGNIFICANT_DIGITS)
