"""Parse a PyTorch profiler (Kineto) trace.

On a GPU, kernels and copies count as compute and NCCL kernels as communication. On a CPU, operators
count as compute and backend events such as `gloo:all_reduce` as communication. Steps are delimited
by `profiler.step()`. The host can run ahead of the GPU, so a step ends with the last kernel that it
launched.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from rehearsal.simulator.analyses.traces.interval_union import (
    Interval,
    IntervalUnion,
    exposed_time_by_kind,
    total_time_by_kind,
)
from rehearsal.simulator.analyses.traces.traced_step import (
    TracedStep,
    classify_collective,
    event_interval,
)

_DEVICE_CATEGORIES = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_LAUNCH_CATEGORIES = frozenset({"cuda_runtime", "cuda_driver"})
_LEGACY_CATEGORIES = {
    "Kernel": "kernel",
    "Memcpy": "gpu_memcpy",
    "Memset": "gpu_memset",
    "Operator": "cpu_op",
    "Runtime": "cuda_runtime",
}
"""The current names of the categories that Kineto wrote before 2022."""
_BACKEND_OP_PATTERN = re.compile(r"(?:gloo|nccl|mpi|ucc):(\w+)")
_NON_COMPUTE_PATTERN = re.compile(r"(?:gloo|nccl|mpi|ucc|c10d|record_param_comms)\b")
_WAIT_OP_PATTERN = re.compile(r"barrier|recv_any", re.IGNORECASE)

_Event = Mapping[str, Any]


def read_kineto_trace(
    document: Mapping[str, Any], events: Sequence[_Event], num_steps: int | None
) -> TracedStep:
    """Return the mean step's compute, communication and idle time from a Kineto trace.

    Args:
        document: The top-level JSON object of the trace.
        events: Its complete (`X`) events.
        num_steps: The step count, for a trace without step markers.

    Raises:
        ValueError: the trace has no compute events.
    """
    device_events = [event for event in events if _get_event_category(event) in _DEVICE_CATEGORIES]
    collective_intervals = list(
        _iter_collectives(device_events or events, is_device=bool(device_events))
    )
    compute_intervals = [
        event_interval(event)
        for event in device_events or events
        if (
            device_events or (_get_event_category(event) == "cpu_op" and not _is_step_marker(event))
        )
        and not _is_nccl_event(event)
        and not _NON_COMPUTE_PATTERN.match(str(event.get("name")))
    ]
    if not compute_intervals:
        raise ValueError("contains no kernel or operator events; was the profiler active?")
    start, end, step_count = _find_step_window(
        events, [*compute_intervals, *(interval for _, interval in collective_intervals)]
    )
    step_count = num_steps or step_count
    clipped_collectives = [
        (kind, _clip_interval(interval, start, end)) for kind, interval in collective_intervals
    ]
    compute_union = IntervalUnion(compute_intervals)
    compute_time = compute_union.length_within(start, end)
    exposed_times = exposed_time_by_kind(clipped_collectives, compute_union)
    total_times = total_time_by_kind(clipped_collectives, start, end)
    idle_time = end - start - compute_time - sum(exposed_times.values())
    distributed_info = document.get("distributedInfo")
    distributed_info = distributed_info if isinstance(distributed_info, Mapping) else {}
    rank, world_size = distributed_info.get("rank"), distributed_info.get("world_size")
    return TracedStep(
        source="PyTorch profiler" + f", rank {rank}" * (rank is not None),
        num_steps=step_count,
        step_time_s=(end - start) / step_count,
        compute_s=compute_time / step_count,
        exposed_s={kind: time / step_count for kind, time in exposed_times.items()},
        under_way_s={kind: time / step_count for kind, time in total_times.items()},
        idle_s=idle_time / step_count,
        world_size=world_size if isinstance(world_size, int) else None,
    )


def _get_event_category(event: _Event) -> str:
    category = str(event.get("cat"))
    return _LEGACY_CATEGORIES.get(category, category)


def _is_step_marker(event: _Event) -> bool:
    return str(event.get("name")).startswith("ProfilerStep")


def _is_nccl_event(event: _Event) -> bool:
    return "nccl" in str(event.get("name")).lower()


def _iter_collectives(
    events: Iterable[_Event], *, is_device: bool
) -> Iterable[tuple[str, Interval]]:
    """Yield the kind and interval of each NCCL kernel or CPU backend operation."""
    for event in events:
        name = str(event.get("name"))
        if is_device:
            if _is_nccl_event(event):
                args = event.get("args")
                collective_name = isinstance(args, Mapping) and args.get("Collective name")
                yield classify_collective(str(collective_name or name)), event_interval(event)
        elif (match := _BACKEND_OP_PATTERN.match(name)) and not _WAIT_OP_PATTERN.search(name):
            yield classify_collective(match[1]), event_interval(event)


def _find_step_window(
    events: Sequence[_Event], busy_intervals: Sequence[Interval]
) -> tuple[float, float, int]:
    """Return the start and end of the profiled steps, and their number."""
    markers = [event for event in events if _is_step_marker(event)]
    if not markers:
        return min(busy_intervals)[0], max(end for _, end in busy_intervals), 1
    gpu_markers = [
        event for event in markers if _get_event_category(event) == "gpu_user_annotation"
    ]
    host_markers = [
        event for event in markers if _get_event_category(event) != "gpu_user_annotation"
    ]
    kernels = _kernels_with_launches(events)
    has_launches = any(launch_time is not None for launch_time, _ in kernels)
    markers = host_markers if host_markers and (has_launches or not gpu_markers) else gpu_markers
    step_intervals = [event_interval(event) for event in markers]
    start, end = min(step_intervals)[0], max(end for _, end in step_intervals)
    # GPU step markers repeat on every stream.
    num_steps = (
        len({str(marker.get("name")) for marker in markers})
        if markers is gpu_markers
        else len(markers)
    )
    launched_kernels = [
        (interval, launch_time)
        for launch_time, interval in kernels
        if launch_time is not None and start <= launch_time <= end
    ]
    if not launched_kernels:
        # Without launch times, any kernel that starts before the last marker ends may extend it.
        kernel_ends = [
            kernel_end for _, (kernel_start, kernel_end) in kernels if kernel_start < end
        ]
        return start, max([end, *kernel_ends]), num_steps
    (first_start, _), launch_time = min(launched_kernels)
    last_end = max(finish for (_, finish), _ in launched_kernels)
    earlier_ends = [
        min(kernel_end, first_start)
        for _, (kernel_start, kernel_end) in kernels
        if kernel_start < first_start
    ]
    # If the host finishes ahead of the GPU, it also started ahead, by the time that the first
    # kernel waited in the queue.
    queue_time = first_start - launch_time if last_end > end else 0.0
    return max([start + queue_time, *earlier_ends]), max(end, last_end), num_steps


def _kernels_with_launches(events: Sequence[_Event]) -> list[tuple[float | None, Interval]]:
    """Return each kernel's or copy's launch time, if recorded, and its interval."""

    def correlation_id(event: _Event) -> int | None:
        args = event.get("args")
        value = args.get("correlation") if isinstance(args, Mapping) else None
        return value if isinstance(value, int) else None

    launch_time_by_id = {
        correlation_id(event): event_interval(event)[0]
        for event in events
        if _get_event_category(event) in _LAUNCH_CATEGORIES and correlation_id(event) is not None
    }
    return [
        (launch_time_by_id.get(correlation_id(event)), event_interval(event))
        for event in events
        if _get_event_category(event) in _DEVICE_CATEGORIES
    ]


def _clip_interval(interval: Interval, start: float, end: float) -> Interval:
    return max(interval[0], start), min(interval[1], end)
