"""Turn a `WorkerTimeline` into one process of a Chrome trace, with the rows of its picture.

Perfetto draws a flow from the end of one slice to the start of another. Each row therefore has a
second thread, on which a slice without duration marks each departure and arrival. The flow events
(`s` and `f`) of a message are bound to those slices.

Limits: the trace ends a few periods after the warm-up.

Source: Trace Event Format, flow events; Perfetto, `json_trace_parser.cc` and `flow_tracker.cc`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rehearsal.simulator.output.reporting.trace_slices import (
    Slice,
    Track,
    build_slice_events,
    metadata_event,
)
from rehearsal.simulator.output.reporting.worker_rows import choose_rows
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    WorkerMessage,
    WorkerTimeline,
)
from rehearsal.units import Seconds, convert_to_unit

_COLLECTIVES = SERVERS - 1  # their row, in place of a worker
_FLOW_IDS_PER_PROCESS = 1 << 32  # Perfetto takes only numbers, unique in the whole trace
_FLOW_ENDS = {"ph": "s"}, {"ph": "f", "bp": "e"}


def build_worker_events(timeline: WorkerTimeline, process: int, name: str) -> list[dict[str, Any]]:
    """Return a thread for each shown worker and the servers, and a flow for each message."""
    names, note = choose_rows(timeline)
    end = max(timed.start for timed in timeline.timed) + timeline.few_periods
    rows = names | {_COLLECTIVES: "collectives"}
    tracks = {row: Track(process, index, rows[row]) for index, row in enumerate(rows)}
    slices = [*_iter_span_slices(timeline, tracks, end)]
    for message in _iter_messages(timeline, names):
        if message.start < end and message.sender in tracks and message.receiver in tracks:
            slices += _iter_message_ends(message, tracks)

    events = [metadata_event("process_name", process, 0, f"{name}; {note}" if note else name)]
    num_ends = 0
    for event in build_slice_events(slices):
        events.append(event)
        # A flow event binds to the slice before it. The two ends of a message are consecutive.
        if event.get("cat") == "message":
            number, side = divmod(num_ends, 2)
            flow = {key: event[key] for key in ("name", "cat", "pid", "tid", "ts")}
            flow["id"] = process * _FLOW_IDS_PER_PROCESS + number
            events.append(flow | _FLOW_ENDS[side])
            num_ends += 1
    return events


def _iter_span_slices(
    timeline: WorkerTimeline, tracks: Mapping[int, Track], end: Seconds
) -> Iterator[Slice]:
    """Yield the spans of the shown rows, and the collectives, that start before `end`."""
    for row in sorted(tracks.keys() - {_COLLECTIVES}):
        for span in timeline.iter_row(row):
            if span.start < end:
                args = {"steps": span.steps} if span.steps else {}
                fields = {"name": span.kind, "cat": span.kind, "args": args}
                yield Slice(tracks[row], span.start, span.end, fields)
    for op, _, size, start, finish, _ in timeline.collectives:
        if start < end:
            named = {"name": op, "cat": "collective", "args": {"bytes": size}}
            yield Slice(tracks[_COLLECTIVES], start, finish, named)


def _iter_messages(timeline: WorkerTimeline, rows: Iterable[int]) -> Iterator[WorkerMessage]:
    """Yield the messages, and one from each shown member of a collective to its row."""
    yield from timeline.messages
    for op, workers, size, start, end, _ in timeline.collectives:
        members = (row for row in rows if row in workers)
        yield from (WorkerMessage(op, row, _COLLECTIVES, size, start, end) for row in members)


def _iter_message_ends(message: WorkerMessage, tracks: Mapping[int, Track]) -> Iterator[Slice]:
    """Yield the departure and the arrival of a message."""
    args: dict[str, float] = {"bytes": message.size}
    if message.staleness is not None:
        args["staleness"] = message.staleness
    if message.last_ready is not None:
        args["first_bucket_us"] = convert_to_unit(message.start, "us")
    fields = {"name": message.op, "cat": "message", "args": args}
    for row, time in ((message.sender, message.departure), (message.receiver, message.end)):
        track = tracks[row]
        yield Slice(track._replace(name=f"{track.name}: messages"), time, time, fields)
