"""Write a prediction and a run as two processes of one Chrome trace.

Each stream of each rank is a thread.

Source: Trace Event Format, complete events (`X`), times in microseconds.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rehearsal.calibration.backend.validating.validation import RunComparison
from rehearsal.simulator.output.reporting.chrome_trace import metadata_event, write_trace_json
from rehearsal.topologies.units import Seconds, convert_to_unit

_PREDICTED_PID = 1
_MEASURED_PID = 2
_THREADS_PER_RANK = 16  # keeps the streams of a rank together


def write_overlay(comparison: RunComparison, path: Path) -> None:
    """Write the predicted and measured timelines as one Chrome trace, gzipped for `.gz`."""
    measured_name = "; ".join(["measured", *comparison.other_hardware])
    events = [
        metadata_event("process_name", _PREDICTED_PID, 0, "predicted"),
        metadata_event("process_name", _MEASURED_PID, 0, measured_name),
        *_predicted_events(comparison),
        *_measured_events(comparison),
    ]
    write_trace_json({"traceEvents": events, "displayTimeUnit": "ms"}, path)


def _predicted_events(comparison: RunComparison) -> Iterator[dict[str, Any]]:
    timeline = comparison.predicted.timeline
    streams = sorted({span.stream for span in timeline.spans})
    for rank, sim_rank in enumerate(timeline.sim_ranks):
        for thread_id, stream in enumerate(streams):
            name = f"stage {sim_rank.pipeline} {stream}"
            yield metadata_event(
                "thread_name", _PREDICTED_PID, _THREADS_PER_RANK * rank + thread_id, name
            )
    for span in timeline.spans:
        thread_id = _THREADS_PER_RANK * span.rank + streams.index(span.stream)
        yield _complete_event(_PREDICTED_PID, thread_id, span.op.name, span.start, span.end)


def _measured_events(comparison: RunComparison) -> Iterator[dict[str, Any]]:
    streams = ("compute", "communication")
    for rank, spans in enumerate(comparison.measured.spans):
        for thread_id, stream in enumerate(streams):
            name = f"rank {rank} {stream}"
            yield metadata_event(
                "thread_name", _MEASURED_PID, _THREADS_PER_RANK * rank + thread_id, name
            )
        for span in spans:
            thread_id = _THREADS_PER_RANK * rank + streams.index(span.stream)
            yield _complete_event(_MEASURED_PID, thread_id, span.name, span.start, span.end)


def _complete_event(
    process_id: int, thread_id: int, name: str, start: Seconds, end: Seconds
) -> dict[str, Any]:
    return {
        "name": name,
        "ph": "X",
        "pid": process_id,
        "tid": thread_id,
        "ts": convert_to_unit(start, "us"),
        "dur": convert_to_unit(end - start, "us"),
    }
