"""Parse a Horovod Timeline, which records collectives but no kernels.

Each tensor appears as one process of the trace, with one collective per step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import mode
from typing import Any

from rehearsal.simulator.analyses.traces.interval_union import Interval, total_time_by_kind
from rehearsal.simulator.analyses.traces.traced_step import (
    TracedStep,
    classify_collective,
    event_interval,
)

_OPERATIONS = frozenset(
    {"ALLREDUCE", "ALLGATHER", "BROADCAST", "ALLTOALL", "REDUCESCATTER", "ADASUM"}
)
_Event = Mapping[str, Any]


def is_horovod_timeline(events: Iterable[_Event]) -> bool:
    """Whether the events come from a Horovod Timeline."""
    return any(str(event.get("name")).removeprefix("NEGOTIATE_") in _OPERATIONS for event in events)


def read_horovod_timeline(events: Sequence[_Event], num_steps: int | None) -> TracedStep:
    """Return the mean step time and time in collectives of a Horovod Timeline.

    Raises:
        ValueError: the timeline has no completed collective.
    """
    collectives_by_tensor: dict[Any, list[tuple[str, Interval]]] = defaultdict(list)
    for name, tensor, interval in _iter_operations(events):
        if name in _OPERATIONS and name != "BROADCAST":  # broadcasts occur only at start-up
            kind = "all-reduce" if name == "ADASUM" else classify_collective(name)
            collectives_by_tensor[tensor].append((kind, interval))
    if not collectives_by_tensor:
        raise ValueError("it contains no completed Horovod collective")
    tensors = collectives_by_tensor.values()
    # Most tensors are reduced once per step, so the most common count is the step count.
    step_count = num_steps or mode(map(len, tensors))
    regular_tensors = [collectives for collectives in tensors if len(collectives) == step_count]
    first_tensor = min(regular_tensors or tensors, key=lambda collectives: collectives[0][1])
    messages = [message for collectives in tensors for message in collectives]
    start = min(interval[0] for _, interval in messages)
    end = max(interval[1] for _, interval in messages)
    step_time = (end - start) / step_count
    # Prefer one tensor's period, since `end - start` omits the compute before the first collective.
    if len(first_tensor) > 1:
        step_time = (first_tensor[-1][1][0] - first_tensor[0][1][0]) / (len(first_tensor) - 1)
    total_times = total_time_by_kind(messages, start, end)
    return TracedStep(
        source="Horovod Timeline",
        num_steps=step_count,
        step_time_s=step_time,
        under_way_s={kind: time / step_count for kind, time in total_times.items()},
    )


def _iter_operations(events: Iterable[_Event]) -> Iterable[tuple[str, Any, Interval]]:
    """Yield `(name, tensor, interval)` for complete events and begin/end pairs."""
    open_events: dict[Any, list[_Event]] = defaultdict(list)
    for event in events:
        thread = event.get("pid"), event.get("tid")
        if event.get("ph") == "X":
            yield str(event.get("name")), event.get("pid"), event_interval(event)
        elif event.get("ph") == "B":
            open_events[thread].append(event)
        elif event.get("ph") == "E" and open_events[thread]:
            begin_event = open_events[thread].pop()
            duration = float(event["ts"]) - float(begin_event["ts"])
            interval = event_interval({"ts": begin_event["ts"], "dur": duration})
            yield str(begin_event.get("name")), begin_event.get("pid"), interval
