"""`compare_trace(plan, trace)`: which part of a step took how long there and here."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from typing_extensions import override

from rehearsal.simulator.analyses.traces.reading import read_trace
from rehearsal.simulator.analyses.traces.step import TracedStep
from rehearsal.simulator.api import Result, simulate
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.python_values import builtin
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.topologies.units import Seconds, format_quantity

_DIGITS = 3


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
        names = ("part", "trace_s", "predicted_s")
        return [dict(zip(names, row, strict=True)) for row in self._parts()]

    @property
    def notes(self) -> list[str]:
        """Signs that the trace is of another job than the plan."""
        traced, planned = self.trace.world_size, self.prediction.plan.world_size
        if traced in {None, planned}:
            return []
        return [f"the trace has a world size of {traced}, but the plan has {planned}"]

    def text(self) -> str:
        """Return the table that `simulate compare` prints for a trace."""
        lines = [("", "trace", "predicted", "error")]
        for name, there, here in self._parts():
            off = f"{here / there - 1:+.0%}" if here is not None and there else ""
            label = name.replace(" under way", " total")  # `rows` keeps its names
            lines.append((label, _shown(there), _shown(here), off))
        steps = f"{self.trace.num_steps} step{'s' * (self.trace.num_steps > 1)}"
        head = f"{self.prediction.plan.title or 'the plan'} vs. {self.trace.source}"
        average = "median" if self.trace.is_median else "mean"
        legend = [
            (
                f"trace: {average} of {steps}; prediction: mean over GPUs; error ="
                " predicted / trace - 1"
            )
        ]
        if not self.trace.is_median:
            legend.append(
                "exposed: not overlapped with compute; total: exposed and overlapped time"
            )
        notes = [f"note: {note}" for note in self.notes]
        return "\n".join([f"{head}\n", *aligned(lines, num_left=1), "", *notes, *legend])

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
        """One line; `text()` is the whole table."""
        return f"<TraceComparison: {self.trace.source}>"

    def _parts(self) -> Iterator[tuple[str, Seconds | None, Seconds | None]]:
        """Names of parts, and their times in the trace and in the prediction."""
        trace, parts = self.trace, self.prediction.breakdown
        messages, slowed = self.prediction.messages
        alone: dict[str, Seconds] = defaultdict(float)
        waited: dict[str, Seconds] = defaultdict(float)
        for row in messages:
            alone[row.kind.op] += row.alone_s
            waited[row.kind.op] += row.exposed_s
        yield "step", trace.step_time_s, self.prediction.step_time_s
        if trace.is_median:
            return
        # Kernels beside messages take longer, which a trace cannot tell apart.
        yield "compute", trace.compute_s, parts.compute_s + slowed
        for kind in _kinds(trace.exposed_s or {}, waited):
            there = None if trace.exposed_s is None else trace.exposed_s.get(kind, 0.0)
            yield f"exposed {kind}", there, waited.get(kind, 0.0)
        idle = parts.total - parts.compute_s - parts.exposed_communication_s
        yield "idle", trace.idle_s, idle
        for kind in _kinds(trace.under_way_s, alone):
            there = trace.under_way_s.get(kind, 0.0)
            yield f"{kind} under way", there, alone.get(kind, 0.0)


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
    traced = read_trace(trace, builtin(num_steps))
    return TraceComparison(traced, simulate(plan, engine=engine))


def _kinds(there: Mapping[str, Seconds], here: Mapping[str, Seconds]) -> list[str]:
    """Kinds of messages in either, the longest first."""
    longest = {k: max(there.get(k, 0.0), here.get(k, 0.0)) for k in {*there, *here}}
    return sorted(longest, key=lambda kind: (-longest[kind], kind))


def _shown(time: Seconds | None) -> str:
    return "–" if time is None else format_quantity(time, "s", _DIGITS)
