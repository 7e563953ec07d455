"""Write a prediction and a run as processes of one Chrome trace.

Two processes have the workers and their messages, if the prediction's own trace shows them. Two
have the ops of one step, with a thread for each stream of each rank, or several if its spans
overlap. The workers of a relaxed scheme share no step, so they replace the ops.

Source: Trace Event Format, complete events (`X`), times in microseconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rehearsal.calibration.backend.validating.validation import ExecutionComparison
from rehearsal.simulator.output.reporting.chrome_trace import write_trace_json
from rehearsal.simulator.output.reporting.trace_slices import (
    Slice,
    Track,
    build_slice_events,
    metadata_event,
)
from rehearsal.simulator.output.reporting.worker_trace import build_worker_events
from rehearsal.simulator.prediction.workers.record_workers import record_workers, shows_workers

_PREDICTED_PID = 1
_MEASURED_PID = 2
_PREDICTED_WORKERS_PID = 3
_MEASURED_WORKERS_PID = 4


def write_overlay(comparison: ExecutionComparison, path: Path) -> None:
    """Write the predicted and measured timelines as one Chrome trace, gzipped for `.gz`."""
    events = _build_worker_events(comparison)
    has_workers = bool(events)
    # Even without ops, these names tell `read_own_trace` which processes would have them.
    measured_name = "; ".join(["measured", *comparison.other_hardware])
    events.append(metadata_event("process_name", _PREDICTED_PID, 0, "predicted"))
    events.append(metadata_event("process_name", _MEASURED_PID, 0, measured_name))
    is_relaxed = comparison.predicted.plan.synchronization.spec.has_independent_workers
    if not (has_workers and is_relaxed):
        slices = [*_iter_predicted_slices(comparison), *_iter_measured_slices(comparison)]
        events += build_slice_events(slices)
    write_trace_json({"traceEvents": events, "displayTimeUnit": "ms"}, path)


def _build_worker_events(comparison: ExecutionComparison) -> list[dict[str, Any]]:
    predicted = comparison.predicted
    measured = comparison.measured.worker_timeline
    if measured is None or not shows_workers(predicted):
        return []
    # `read_own_trace` reads the last process of each name, and ignores what follows a semicolon.
    measured_name = "; ".join(["measured", "workers", *comparison.other_hardware])
    return [
        *build_worker_events(
            record_workers(predicted), _PREDICTED_WORKERS_PID, "predicted; workers"
        ),
        *build_worker_events(measured, _MEASURED_WORKERS_PID, measured_name),
    ]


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
