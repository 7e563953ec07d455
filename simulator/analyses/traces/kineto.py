"""A step as PyTorch's profiler recorded it (Kineto's JSON).

On a GPU kernels and copies are what is computed, and NCCL's kernels are messages. On a
CPU operators are, and messages are what the backend says of them (`gloo:all_reduce`).
Steps are those that `profiler.step()` marks.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.traces.intervals import Covered, Interval, exposed
from rehearsal.simulator.analyses.traces.step import TracedStep, kind_of, microseconds

_ON_DEVICE = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_BACKEND = re.compile(r"(?:gloo|nccl|mpi|ucc):(\w+)")
_NO_COMPUTE = re.compile(r"(?:gloo|nccl|mpi|ucc|c10d|record_param_comms)\b")
_WAITING = re.compile(r"barrier|recv_any", re.IGNORECASE)

_Event = Mapping[str, Any]


def read_kineto(
    document: Mapping[str, Any], events: Sequence[_Event], num_steps: int | None
) -> TracedStep:
    """Mean step of a trace.

    Args:
        document: all of it but the events.
        events: complete ones.
        num_steps: that it has, if it marks none.

    Raises:
        ValueError: nothing in it computes.
    """
    device = [event for event in events if event.get("cat") in _ON_DEVICE]
    messages = list(_messages(device or events, is_device=bool(device)))
    compute = [
        microseconds(event)
        for event in device or events
        if (device or event.get("cat") == "cpu_op")
        and not _is_message(event)
        and not _NO_COMPUTE.match(str(event.get("name")))
    ]
    if not compute:
        raise ValueError(
            "contains no kernel or operator events; was the profiler active?"
        )
    begin, end, count = _window(events, [*compute, *(m for _, m in messages)])
    count = num_steps or count
    inside = [(kind, _cut(each, begin, end)) for kind, each in messages]
    covered = Covered(compute)
    computed = covered.within(begin, end)
    waits = exposed(inside, covered)
    kinds = sorted({kind for kind, _ in inside})
    under_way = {
        kind: Covered(each for own, each in inside if own == kind).within(begin, end)
        for kind in kinds
    }
    idle = end - begin - computed - sum(waits.values())
    place = document.get("distributedInfo")
    rank = place.get("rank") if isinstance(place, Mapping) else None
    return TracedStep(
        source="PyTorch profiler" + f", rank {rank}" * (rank is not None),
        num_steps=count,
        step_time_s=(end - begin) / count,
        compute_s=computed / count,
        exposed_s={kind: time / count for kind, time in waits.items()},
        under_way_s={kind: time / count for kind, time in under_way.items()},
        idle_s=idle / count,
    )


def _is_message(event: _Event) -> bool:
    return "nccl" in str(event.get("name")).lower()


def _messages(
    events: Iterable[_Event], *, is_device: bool
) -> Iterable[tuple[str, Interval]]:
    """Messages by kind: kernels of NCCL, or what a backend recorded."""
    for event in events:
        name = str(event.get("name"))
        if is_device:
            if _is_message(event):
                arguments = event.get("args")
                known = isinstance(arguments, Mapping) and arguments.get(
                    "Collective name"
                )
                yield kind_of(str(known or name)), microseconds(event)
        elif (found := _BACKEND.match(name)) and not _WAITING.search(name):
            yield kind_of(found[1]), microseconds(event)


def _window(
    events: Iterable[_Event], used: Sequence[Interval]
) -> tuple[float, float, int]:
    """Where the steps begin and end, and how many there are."""
    marks: dict[str, list[Interval]] = {}
    for event in events:
        if str(event.get("name")).startswith("ProfilerStep"):
            marks.setdefault(str(event.get("cat")), []).append(microseconds(event))
    steps = marks.get("gpu_user_annotation") or next(iter(marks.values()), [])
    if not steps:
        return min(used)[0], max(end for _, end in used), 1
    return min(steps)[0], max(end for _, end in steps), len(steps)


def _cut(interval: Interval, begin: float, end: float) -> Interval:
    return max(interval[0], begin), min(interval[1], end)
