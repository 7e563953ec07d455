"""The timeline as a Chrome trace, which Perfetto and chrome://tracing open.

One process per simulated rank, one thread per stream. Repeated layers inside a pass
are not drawn; the pass's arguments name its parts.
A message on a graph says how long it takes with its links to itself (`alone_us`); one
that lasts longer shared them, or was issued late.

Source: Trace Event Format, complete events (`X`), times in microseconds.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.primitives.workload import Body
from rehearsal.simulator.process.limits import Effort, check_limits
from rehearsal.simulator.process.writing import whole_file
from rehearsal.topologies.units import number_in

_EVENT = 10e-6, 1.2e3  # least CPU time [s] and memory [B] of each


def trace_events(result: Prediction) -> list[dict[str, Any]]:
    """Events, in the order of the timeline's spans.

    Raises:
        TooExpensive: the step has too many ops.
    """
    count = len(result.job.workload.ops)
    cause = f"the trace would have {count:,} events"
    remedy = "trace a step with fewer micro-batches"
    time, memory = (count * each for each in _EVENT)
    check_limits([Effort(time, "batch.global", cause, remedy, memory)])
    events: list[dict[str, Any]] = []
    streams = sorted({span.stream for span in result.timeline.spans})
    for rank, role in enumerate(result.timeline.roles):
        name = f"stage {role.pipeline} (x{role.multiplicity})"
        if role.multiplicity == 1:
            name = f"pipeline {role.pipeline} data {role.data} tensor {role.tensor}"
        events.append(metadata_event("process_name", rank, 0, name))
        events += [
            metadata_event("thread_name", rank, thread, stream)
            for thread, stream in enumerate(streams)
        ]
    for span in result.timeline.spans:
        events.append(
            {
                "name": span.op.name,
                "cat": span.op.body.phase,
                "ph": "X",
                "pid": span.rank,
                "tid": streams.index(span.stream),
                "ts": number_in(span.start, "us"),
                "dur": number_in(span.end - span.start, "us"),
                "args": {
                    "body": span.op.body.name,
                    "compute_us": number_in(span.compute, "us"),
                    "communication_us": number_in(span.communication, "us"),
                    **_alone(result, span.op.body),
                },
            }
        )
    return events


def _alone(result: Prediction, body: Body) -> dict[str, float]:
    """Uncontended time of each message, by name."""
    routed = result.job.routed
    if routed is None or body not in routed.traffic:
        return {}
    return {"alone_us": number_in(float(result.job.prices[body].busy), "us")}


def write_trace(result: Prediction, path: str | Path) -> None:
    """Write the trace to `path`; a name that ends in `.gz` is compressed."""
    document = {
        "traceEvents": trace_events(result),
        "displayTimeUnit": "ms",
        "otherData": result.provenance,
    }
    write_document(document, Path(path))


def write_document(document: Mapping[str, Any], path: Path) -> None:
    """Write a trace; a name that ends in `.gz` is compressed, the same every time."""
    content = json.dumps(document).encode()
    if path.suffix == ".gz":
        content = gzip.compress(content, mtime=0)
    with whole_file(path) as file:
        file.write_bytes(content)


def metadata_event(kind: str, rank: int, thread: int, name: str) -> dict[str, Any]:
    """Event that names a process, or one of its threads."""
    return {"name": kind, "ph": "M", "pid": rank, "tid": thread, "args": {"name": name}}
