"""Turn spans into the complete events (`X`) of a Chrome trace, none of which overlap on a thread.

Perfetto drops or moves a slice that overlaps another on its thread. It rounds `ts` and `dur` to
nanoseconds separately, so both are written as whole nanoseconds. Concurrent spans of a track get
further threads of the same name.

Source: Perfetto ec5d16b1, `json_trace_tokenizer.cc` and `slice_tracker.cc`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.units import Seconds, parse_quantity

_NANOSECOND = parse_quantity("1 ns", "s")
_NANOSECONDS_PER_MICROSECOND = round(parse_quantity("1 us", "s") / _NANOSECOND)


class Track(NamedTuple):
    """A stream of a process. Its threads are numbered in the order of these fields."""

    process: int
    position: int
    name: str


class Slice(NamedTuple):
    """A span on a track.

    Fields:
        fields: Its event's name, and any category and arguments.
    """

    track: Track
    start: Seconds
    end: Seconds
    fields: Mapping[str, Any]


class _Placement(NamedTuple):
    """Which of a track's threads has a slice, and from when to when [ns]."""

    lane: int
    start: int
    end: int


def build_slice_events(slices: Sequence[Slice]) -> list[dict[str, Any]]:
    """Return the events that name the threads, and then one event for each slice, in its order."""
    placements = _place_slices(slices)
    lanes = {(each.track, placements[index].lane) for index, each in enumerate(slices)}
    events = []
    thread_ids = {}
    num_threads: Counter[int] = Counter()
    for track, lane in sorted(lanes):
        thread_ids[track, lane] = thread = num_threads[track.process]
        num_threads[track.process] += 1
        events.append(metadata_event("thread_name", track.process, thread, track.name))
    for index, each in enumerate(slices):
        lane, start, end = placements[index]
        events.append(
            {
                **each.fields,
                "ph": "X",
                "pid": each.track.process,
                "tid": thread_ids[each.track, lane],
                "ts": start / _NANOSECONDS_PER_MICROSECOND,
                "dur": (end - start) / _NANOSECONDS_PER_MICROSECOND,
            }
        )
    return events


def _place_slices(slices: Sequence[Slice]) -> dict[int, _Placement]:
    """Put each slice on the first thread of its track that is free; return them by index."""
    placements = {}
    ends_by_track: dict[Track, list[int]] = defaultdict(list)
    times = [(round(each.start / _NANOSECOND), round(each.end / _NANOSECOND)) for each in slices]
    for index in sorted(range(len(slices)), key=times.__getitem__):
        start, end = times[index]
        ends = ends_by_track[slices[index].track]
        # Equal times that were summed in another order can be rounded one nanosecond apart.
        lane = next((n for n, busy_until in enumerate(ends) if busy_until <= start + 1), len(ends))
        if lane == len(ends):
            ends.append(start)
        start = max(start, ends[lane])
        ends[lane] = max(start, end)
        placements[index] = _Placement(lane, start, ends[lane])
    return placements


def metadata_event(kind: str, process: int, thread: int, name: str) -> dict[str, Any]:
    """Return the Chrome trace metadata event that names a process or thread."""
    return {"name": kind, "ph": "M", "pid": process, "tid": thread, "args": {"name": name}}
