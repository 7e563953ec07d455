"""A step as PyTorch's profiler recorded it (Kineto's JSON).

On a GPU kernels and copies are what is computed, and NCCL's kernels are messages. On a
CPU operators are, and messages are what the backend says of them (`gloo:all_reduce`).
Steps are those that `profiler.step()` marks. The host can run ahead of the GPU, so a
step ends with the last kernel that it launched.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.traces.intervals import Covered, Interval, exposed
from rehearsal.simulator.analyses.traces.step import TracedStep, kind_of, microseconds

_ON_DEVICE = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_LAUNCHES = frozenset({"cuda_runtime", "cuda_driver"})
_BEFORE_2022 = {
    "Kernel": "kernel",
    "Memcpy": "gpu_memcpy",
    "Memset": "gpu_memset",
    "Operator": "cpu_op",
    "Runtime": "cuda_runtime",
}
"""Today's names of the categories that older releases of Kineto wrote."""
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
    device = [event for event in events if _category(event) in _ON_DEVICE]
    messages = list(_messages(device or events, is_device=bool(device)))
    compute = [
        microseconds(event)
        for event in device or events
        if (device or (_category(event) == "cpu_op" and not _is_mark(event)))
        and not _is_message(event)
        and not _NO_COMPUTE.match(str(event.get("name")))
    ]
    if not compute:
        raise ValueError("contains no kernel or operator events; was the profiler active?")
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
    place = place if isinstance(place, Mapping) else {}
    rank, world_size = place.get("rank"), place.get("world_size")
    return TracedStep(
        source="PyTorch profiler" + f", rank {rank}" * (rank is not None),
        num_steps=count,
        step_time_s=(end - begin) / count,
        compute_s=computed / count,
        exposed_s={kind: time / count for kind, time in waits.items()},
        under_way_s={kind: time / count for kind, time in under_way.items()},
        idle_s=idle / count,
        world_size=world_size if isinstance(world_size, int) else None,
    )


def _category(event: _Event) -> str:
    category = str(event.get("cat"))
    return _BEFORE_2022.get(category, category)


def _is_mark(event: _Event) -> bool:
    return str(event.get("name")).startswith("ProfilerStep")


def _is_message(event: _Event) -> bool:
    return "nccl" in str(event.get("name")).lower()


def _messages(events: Iterable[_Event], *, is_device: bool) -> Iterable[tuple[str, Interval]]:
    """Messages by kind: kernels of NCCL, or what a backend recorded."""
    for event in events:
        name = str(event.get("name"))
        if is_device:
            if _is_message(event):
                arguments = event.get("args")
                known = isinstance(arguments, Mapping) and arguments.get("Collective name")
                yield kind_of(str(known or name)), microseconds(event)
        elif (found := _BACKEND.match(name)) and not _WAITING.search(name):
            yield kind_of(found[1]), microseconds(event)


def _window(events: Sequence[_Event], used: Sequence[Interval]) -> tuple[float, float, int]:
    """Where the steps begin and end, and how many there are."""
    marks = [event for event in events if _is_mark(event)]
    if not marks:
        return min(used)[0], max(end for _, end in used), 1
    on_gpu = [event for event in marks if _category(event) == "gpu_user_annotation"]
    on_host = [event for event in marks if _category(event) != "gpu_user_annotation"]
    kernels = _kernels_with_launches(events)
    has_launches = any(launch is not None for launch, _ in kernels)
    marks = on_host if on_host and (has_launches or not on_gpu) else on_gpu
    steps = [microseconds(event) for event in marks]
    begin, end = min(steps)[0], max(end for _, end in steps)
    # The GPU's marks repeat on every stream.
    count = len({str(m.get("name")) for m in marks}) if marks is on_gpu else len(marks)
    own = [
        (interval, launch)
        for launch, interval in kernels
        if launch is not None and begin <= launch <= end
    ]
    if not own:
        return begin, max([end, *(b for _, (a, b) in kernels if a < end)]), count
    (first, _), launch = min(own)
    last = max(finish for (_, finish), _ in own)
    earlier = [min(b, first) for _, (a, b) in kernels if a < first]
    # If the host ends ahead, it began ahead too: by as long as the first kernel queued.
    queued = first - launch if last > end else 0.0
    return max([begin + queued, *earlier]), max(end, last), count


def _kernels_with_launches(events: Sequence[_Event]) -> list[tuple[float | None, Interval]]:
    """When each kernel or copy was launched, if that is recorded, and when it ran."""

    def correlation(event: _Event) -> int | None:
        arguments = event.get("args")
        found = arguments.get("correlation") if isinstance(arguments, Mapping) else None
        return found if isinstance(found, int) else None

    launches = {
        correlation(event): microseconds(event)[0]
        for event in events
        if _category(event) in _LAUNCHES and correlation(event) is not None
    }
    return [
        (launches.get(correlation(event)), microseconds(event))
        for event in events
        if _category(event) in _ON_DEVICE
    ]


def _cut(interval: Interval, begin: float, end: float) -> Interval:
    return max(interval[0], begin), min(interval[1], end)
