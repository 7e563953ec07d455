"""Find the training steps of a PyTorch profiler trace.

Steps are delimited by `profiler.step()`, or else by the optimizer's annotations. The host can run
ahead of the GPU, so a step ends with the last kernel that it launched.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import median

from rehearsal.simulator.analyses.traces.interval_union import Interval
from rehearsal.simulator.analyses.traces.kernel_names import OPTIMIZER_ANNOTATION
from rehearsal.simulator.analyses.traces.kineto_events import KinetoEvents, TraceEvent
from rehearsal.units import Seconds

STEP_MARKER = "ProfilerStep"
_BACKWARD_OPERATOR = "autograd::engine::"
_MIN_WHOLE_STEP = 0.9  # kernels of a first step without markers, relative to the other steps


@dataclass(frozen=True, slots=True)
class StepWindow:
    """The profiled steps of one process.

    Fields:
        start, end: On the GPU's timeline.
        markers: Each step's label and interval on the host.
        has_launches: Whether kernels can be assigned to steps by their launch.
        is_counted: False if nothing delimits the steps, so that the trace counts as one.
    """

    start: Seconds
    end: Seconds
    num_steps: int
    markers: tuple[tuple[str, Interval], ...]
    has_launches: bool
    is_counted: bool = True
    notes: tuple[str, ...] = ()

    def find_step(self, event: TraceEvent) -> str | None:
        """Return the label of the step that issued an event, or None if no profiled step did."""
        if not self.has_launches or event.launch_time is None:
            return "" if self.start <= event.start < self.end else None
        if not self.markers[0][1][0] <= event.launch_time <= self.markers[-1][1][1]:
            return None
        index = bisect_right(self.markers, event.launch_time, key=lambda marker: marker[1][0])
        return self.markers[index - 1][0]


def find_step_window(
    events: KinetoEvents, work: Sequence[TraceEvent], num_steps: int | None
) -> StepWindow:
    """Return the profiled steps.

    Args:
        work: The kernels and copies in order of start; on a CPU, the operators and collectives.
        num_steps: Overrides the number of steps that the trace shows.
    """
    has_launches = any(event.launch_time is not None for event in work)
    issue_times = sorted(
        event.start if event.launch_time is None else event.launch_time for event in work
    )
    update_ends = _find_update_ends(events.host)
    markers = _find_markers(events, has_launches=has_launches)
    if markers:
        if has_launches:
            markers = _without_empty_ends(markers, issue_times)
        window = _place_on_gpu(markers, work)
        window = _merge_micro_batches(window, update_ends)
    elif update_ends and not num_steps:
        markers = _mark_updates(update_ends, issue_times, work[0].start)
        window = _place_on_gpu(markers, work)
        note = f"the trace has no step markers; counted {len(markers)} optimizer steps"
        window = replace(window, notes=(note,))
    else:
        interval = work[0].start, max(event.end for event in work)
        window = StepWindow(*interval, 1, (("", interval),), has_launches=False, is_counted=False)
    return replace(window, num_steps=num_steps, is_counted=True, notes=()) if num_steps else window


def _find_markers(events: KinetoEvents, *, has_launches: bool) -> list[tuple[str, Interval]]:
    """Return the host's step markers, or the GPU's if kernels cannot be traced to the host."""
    host = [(e.name, e.interval) for e in events.host if e.name.startswith(STEP_MARKER)]
    gpu: dict[str, Interval] = {}
    for event in events.gpu_annotations:  # they repeat on every stream
        if event.name.startswith(STEP_MARKER):
            start, end = gpu.get(event.name, event.interval)
            gpu[event.name] = start, max(end, event.end)
    return host if host and (has_launches or not gpu) else list(gpu.items())


def _without_empty_ends(
    markers: list[tuple[str, Interval]], issue_times: Sequence[Seconds]
) -> list[tuple[str, Interval]]:
    """Drop leading and trailing markers without work, such as one that the profiler cut short."""
    busy_indices = [
        index
        for index, (_, (start, end)) in enumerate(markers)
        if bisect_right(issue_times, end) > bisect_left(issue_times, start)
    ]
    return markers[busy_indices[0] : busy_indices[-1] + 1] if busy_indices else markers


def _find_update_ends(host: Sequence[TraceEvent]) -> list[Seconds]:
    """Return when each weight update ends. One update may call several optimizers."""
    backward_starts = [event.start for event in host if event.name.startswith(_BACKWARD_OPERATOR)]
    calls = [
        event
        for event in host
        if event.name.startswith(OPTIMIZER_ANNOTATION)
        and not any(
            caller.name.startswith((OPTIMIZER_ANNOTATION, _BACKWARD_OPERATOR))
            for caller in event.callers
        )
    ]
    if backward_starts:
        # Calls belong to one update unless a backward pass lies between them.
        return list({bisect_right(backward_starts, c.start): c.end for c in calls}.values())
    most_called = Counter(call.name for call in reversed(calls)).most_common(1)
    return [call.end for call in calls if call.name == most_called[0][0]]


def _mark_updates(
    update_ends: Sequence[Seconds], issue_times: Sequence[Seconds], first_start: Seconds
) -> list[tuple[str, Interval]]:
    """Return a marker up to each weight update, without a first step that is incomplete."""
    first_issue = next((time for time in issue_times if time >= 0), first_start)
    intervals = list(pairwise([min(first_issue, update_ends[0]), *update_ends]))
    first, *others = (
        bisect_right(issue_times, end) - bisect_left(issue_times, start) for start, end in intervals
    )
    if others and first < _MIN_WHOLE_STEP * min(median(others), others[0]):
        del intervals[0]
    return [(f"update {index}", interval) for index, interval in enumerate(intervals)]


def _merge_micro_batches(window: StepWindow, update_ends: Sequence[Seconds]) -> StepWindow:
    """Count weight updates instead of markers, if `profiler.step()` follows each micro-batch."""
    num_updates = sum(
        start < time <= end for _, (start, end) in window.markers for time in update_ends
    )
    if not 0 < num_updates < window.num_steps:
        return window
    counts = f"the trace has {window.num_steps} step markers but {num_updates} optimizer step"
    if num_updates > 1:
        counts += "s"
    # A single update may also mean that loss scaling skipped the others.
    if num_updates == 1 or window.num_steps % num_updates:
        return replace(window, notes=(f"{counts}; if markers are micro-batches, pass --steps",))
    return replace(window, num_steps=num_updates, notes=(f"{counts}; counted the latter",))


def _place_on_gpu(
    markers: Sequence[tuple[str, Interval]], work: Sequence[TraceEvent]
) -> StepWindow:
    """Return the window in which the GPU runs what the marked steps launched."""
    _, (start, _) = markers[0]
    end = max(marker_end for _, (_, marker_end) in markers)
    launches = [(event.launch_time, event) for event in work if event.launch_time is not None]
    launched = [(time, event) for time, event in launches if start <= time <= end]
    if not launched:
        # Without launch times, any kernel that starts before the last marker ends may extend it.
        end = max([end, *(event.end for event in work if event.start < end)])
        return StepWindow(start, end, len(markers), tuple(markers), has_launches=False)
    last_end = max(event.end for _, event in launched)
    backlog_ends = [event.end for time, event in launches if time < start and event.end < last_end]
    # If the host finishes ahead of the GPU, it also started ahead. The trace may lack that backlog,
    # but it shows how long the first kernel waited in the queue.
    launch_time, first_event = launched[0]
    queue_time = first_event.start - launch_time if last_end > end else 0.0
    gpu_start = max([start + queue_time, *backlog_ends])
    return StepWindow(
        gpu_start, max(end, last_end), len(markers), tuple(markers), has_launches=True
    )
