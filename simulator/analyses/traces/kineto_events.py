"""Link each GPU kernel of a PyTorch profiler (Kineto) trace to the operators that launched it."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rehearsal.simulator.analyses.traces.interval_union import Interval
from rehearsal.simulator.analyses.traces.traced_step import event_interval
from rehearsal.units import Seconds

_GPU_CATEGORIES = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_HOST_CATEGORIES = frozenset({"cpu_op", "user_annotation"})
_LAUNCH_CATEGORIES = frozenset({"cuda_runtime", "cuda_driver", "xpu_runtime"})
_LEGACY_CATEGORIES = {
    "Kernel": "kernel",
    "Memcpy": "gpu_memcpy",
    "Memset": "gpu_memset",
    "Operator": "cpu_op",
    "Runtime": "cuda_runtime",
}
"""The current names of the categories that Kineto wrote before 2022."""


@dataclass(slots=True, eq=False)
class TraceEvent:
    """A kernel, copy, launch, operator or annotation. Times count from the trace's first event.

    Fields:
        thread: The process and thread; for a kernel, the GPU and stream.
        launch_time: When the host issued it. It is -inf for a kernel that was launched before the
            trace began, and None if the trace records no launches.
        callers: The enclosing operators and annotations, outermost first.
    """

    name: str
    category: str
    start: Seconds
    end: Seconds
    thread: tuple[str, str]
    args: Mapping[str, Any]
    launch_time: Seconds | None = None
    callers: tuple[TraceEvent, ...] = ()

    @property
    def interval(self) -> Interval:
        """The start and the end."""
        return self.start, self.end

    def get_id(self, key: str) -> int | None:
        """Return an integer argument such as `correlation`, or None."""
        value = self.args.get(key)
        return value if isinstance(value, int) else None


@dataclass(frozen=True, slots=True)
class KinetoEvents:
    """The events of one process, each list in order of start.

    Fields:
        gpu: Kernels, copies and memsets of the busiest GPU.
        host: Operators and annotations.
        gpu_annotations: The spans of annotations on the GPU's streams.
        lost_launches: Kernel launches whose kernel the trace lacks.
        num_gpus: The GPUs on which the process ran a notable share of its kernels.
    """

    gpu: list[TraceEvent]
    host: list[TraceEvent]
    gpu_annotations: list[TraceEvent]
    lost_launches: list[TraceEvent]
    num_gpus: int


def link_events(raw_events: Sequence[Mapping[str, Any]]) -> KinetoEvents:
    """Sort a trace's complete (`X`) events by kind, and link kernels to their callers."""
    events = _parse_events(raw_events)
    gpu = [event for event in events if event.category in _GPU_CATEGORIES]
    host = [event for event in events if event.category in _HOST_CATEGORIES]
    launches = [
        event
        for event in events
        if event.category in _LAUNCH_CATEGORIES and event.get_id("correlation") is not None
    ]
    _adopt_operator_threads(launches, host)
    _find_callers([*host, *launches])
    _link_launches(gpu, launches)
    recorded_ids = {event.get_id("correlation") for event in gpu}
    time_by_gpu: dict[str, Seconds] = defaultdict(float)
    for event in gpu:
        time_by_gpu[event.thread[0]] += event.end - event.start
    busiest_gpu = max(time_by_gpu, key=time_by_gpu.__getitem__, default="")
    return KinetoEvents(
        gpu=[event for event in gpu if event.thread[0] == busiest_gpu],
        host=host,
        gpu_annotations=[event for event in events if event.category == "gpu_user_annotation"],
        lost_launches=[
            launch
            for launch in launches
            if "LaunchKernel" in launch.name and launch.get_id("correlation") not in recorded_ids
        ],
        num_gpus=sum(2 * time >= time_by_gpu[busiest_gpu] for time in time_by_gpu.values()),
    )


def _parse_events(raw_events: Sequence[Mapping[str, Any]]) -> list[TraceEvent]:
    # Times since 1970 would lose fractions of a microsecond as seconds.
    origin = min((float(event["ts"]) for event in raw_events), default=0.0)
    events = []
    for event in raw_events:
        category = str(event.get("cat"))
        args = event.get("args")
        if category != "python_function":
            events.append(
                TraceEvent(
                    str(event.get("name")),
                    _LEGACY_CATEGORIES.get(category, category),
                    *event_interval(event, origin),
                    thread=(str(event.get("pid")), str(event.get("tid"))),
                    args=args if isinstance(args, Mapping) else {},
                )
            )
    return sorted(events, key=lambda event: (event.start, -event.end))


def _adopt_operator_threads(launches: Iterable[TraceEvent], host: Sequence[TraceEvent]) -> None:
    """Give launches their operator's thread, where CUPTI numbers threads unlike PyTorch."""
    host_threads = {event.thread for event in host}
    operator_by_id = {event.get_id("External id"): event for event in host}
    operator_by_id.pop(None, None)
    for launch in launches:
        operator = operator_by_id.get(launch.get_id("External id"))
        if launch.thread not in host_threads and operator:
            launch.thread = operator.thread


def _find_callers(events: Iterable[TraceEvent]) -> None:
    """Set the `callers` of host events from how they nest on each thread."""
    stack_by_thread: dict[tuple[str, str], tuple[TraceEvent, ...]] = defaultdict(tuple)
    # The sort is stable, so an operator precedes a launch with the same times.
    for event in sorted(events, key=lambda event: (event.start, -event.end)):
        stack = stack_by_thread[event.thread]
        event.callers = tuple(caller for caller in stack if caller.end > event.start)
        event.launch_time = event.start
        if event.category in _HOST_CATEGORIES:
            stack_by_thread[event.thread] = (*event.callers, event)


def _link_launches(gpu: Iterable[TraceEvent], launches: Iterable[TraceEvent]) -> None:
    """Copy each launch's time and callers to its kernels; a CUDA graph has many."""
    launch_by_id = {launch.get_id("correlation") or 0: launch for launch in launches}
    sorted_ids = sorted(launch_by_id)
    for event in gpu:
        correlation = event.get_id("correlation")
        if correlation is None or not sorted_ids:
            continue
        # IDs increase with time, so an unrecorded launch came just after the previous ID's.
        index = bisect_right(sorted_ids, correlation)
        event.launch_time = launch_by_id[sorted_ids[index - 1]].start if index else -math.inf
        if correlation in launch_by_id:
            event.callers = launch_by_id[correlation].callers
