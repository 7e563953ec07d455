"""Turn the intervals in which a row computes or is held into its spans."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator

from rehearsal.simulator.analyses.traces.interval_union import Interval, IntervalUnion
from rehearsal.simulator.prediction.workers.worker_timeline import SpanKind, WorkerSpan
from rehearsal.units import Seconds

_RESOLUTION: Seconds = 1e-4  # a shorter pause is the time that Python takes to find no need to wait


def subtract(intervals: Iterable[Interval], removed: IntervalUnion) -> Iterator[Interval]:
    """Yield the parts of some intervals that lie outside `removed`.

    >>> list(subtract([(0, 4), (5, 6)], IntervalUnion([(1, 2), (3, 7)])))
    [(0, 1), (2, 3)]
    """
    for start, end in intervals:
        position = start
        index = bisect_right(removed.ends, start)
        while index < len(removed.starts) and removed.starts[index] < end:
            if removed.starts[index] > position:
                yield position, removed.starts[index]
            position = removed.ends[index]
            index += 1
        if position < end:
            yield position, end


def build_step_spans(
    worker: int, kind: SpanKind, computing: Iterable[Interval]
) -> list[WorkerSpan]:
    """Return the spans of one step, which share it in proportion to their lengths."""
    pieces: list[Interval] = []
    for start, end in IntervalUnion(computing):
        if pieces and start - pieces[-1][1] < _RESOLUTION:
            pieces[-1] = pieces[-1][0], end
        else:
            pieces.append((start, end))
    total = sum(end - start for start, end in pieces)
    return [WorkerSpan(worker, kind, start, end, (end - start) / total) for start, end in pieces]


def build_waiting_spans(
    worker: int, holds: Iterable[Interval], steps: Iterable[WorkerSpan]
) -> list[WorkerSpan]:
    """Return the spans in which a worker is held, and has no step to compute meanwhile."""
    computing = IntervalUnion((span.start, span.end) for span in steps)
    held = IntervalUnion((start, end) for start, end in holds if start < end)
    return [
        WorkerSpan(worker, "waiting", start, end)
        for start, end in subtract(held, computing)
        if end - start >= _RESOLUTION
    ]
