"""Write a prediction and a run as two processes of one Chrome trace.

Each stream of each rank is a thread, or several if its spans overlap.

Source: Trace Event Format, complete events (`X`), times in microseconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rehearsal.calibration.backend.validating.validation import ExecutionComparison
from rehearsal.simulator.output.reporting.chrome_trace import write_trace_json
from rehearsal.simulator.output.reporting.trace_slices import (
    Slice,
    Track,
    build_slice_events,
    metadata_event,
)

_PREDICTED_PID = 1
_MEASURED_PID = 2


def write_overlay(comparison: ExecutionComparison, path: Path) -> None:
    """Write the predicted and measured timelines as one Chrome trace, gzipped for `.gz`."""
    measured_name = "; ".join(["measured", *comparison.other_hardware])
    slices = [*_iter_predicted_slices(comparison), *_iter_measured_slices(comparison)]
    events = [
        metadata_event("process_name", _PREDICTED_PID, 0, "predicted"),
        metadata_event("process_name", _MEASURED_PID, 0, measured_name),
        *build_slice_events(slices),
    ]
    write_trace_json({"traceEvents": events, "displayTimeUnit": "ms"}, path)


def _iter_predicted_slices(comparison: ExecutionComparison) -> Iterator[Slice]:
    timeline = comparison.predicted.timeline
    for span in timeline.spans:
        name = f"stage {timeline.sim_ranks[span.rank].pipeline} {span.stream}"
        track = Track(_PREDICTED_PID, span.rank, name)
        yield Slice(track, span.start, span.end, {"name": span.op.name})


def _iter_measured_slices(comparison: ExecutionComparison) -> Iterator[Slice]:
    for rank, spans in enumerate(comparison.measured.spans):
        for span in spans:
            track = Track(_MEASURED_PID, rank, f"rank {rank} {span.stream}")
            yield Slice(track, span.start, span.end, {"name": span.name})
