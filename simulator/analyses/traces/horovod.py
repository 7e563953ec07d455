"""A step as Horovod's Timeline has it: messages alone, and no kernels.

Each tensor is a process of the trace, with one collective a step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import mode
from typing import Any

from rehearsal.simulator.analyses.traces.intervals import Covered, Interval
from rehearsal.simulator.analyses.traces.step import TracedStep, kind_of, microseconds

_OPERATIONS = frozenset(
    {"ALLREDUCE", "ALLGATHER", "BROADCAST", "ALLTOALL", "REDUCESCATTER", "ADASUM"}
)
_Event = Mapping[str, Any]


def is_horovod(events: Iterable[_Event]) -> bool:
    """Whether events are those of a Horovod Timeline."""
    return any(str(event.get("name")).removeprefix("NEGOTIATE_") in _OPERATIONS for event in events)


def read_horovod(events: Sequence[_Event], num_steps: int | None) -> TracedStep:
    """Mean step of a timeline.

    Raises:
        ValueError: no collective ends in it.
    """
    tensors: dict[Any, list[tuple[str, Interval]]] = defaultdict(list)
    for name, tensor, interval in _operations(events):
        if name in _OPERATIONS and name != "BROADCAST":  # which are sent at the start
            kind = "all-reduce" if name == "ADASUM" else kind_of(name)
            tensors[tensor].append((kind, interval))
    if not tensors:
        raise ValueError("it contains no completed Horovod collective")
    count = num_steps or mode(len(found) for found in tensors.values())
    usual = [found for found in tensors.values() if len(found) == count]
    first = min(usual or tensors.values(), key=lambda found: found[0][1])
    messages = [message for found in tensors.values() for message in found]
    begin = min(each[0] for _, each in messages)
    end = max(each[1] for _, each in messages)
    step = (end - begin) / count
    if len(first) > 1:
        step = (first[-1][1][0] - first[0][1][0]) / (len(first) - 1)
    return TracedStep(
        source="Horovod Timeline",
        num_steps=count,
        step_time_s=step,
        compute_s=None,
        exposed_s=None,
        under_way_s={
            kind: Covered(e for own, e in messages if own == kind).within(begin, end) / count
            for kind in sorted({kind for kind, _ in messages})
        },
        idle_s=None,
    )


def _operations(events: Iterable[_Event]) -> Iterable[tuple[str, Any, Interval]]:
    """Name, tensor and time of what begins and ends; some events are complete."""
    open_: dict[Any, list[_Event]] = defaultdict(list)
    for event in events:
        place = event.get("pid"), event.get("tid")
        if event.get("ph") == "X":
            yield str(event.get("name")), event.get("pid"), microseconds(event)
        elif event.get("ph") == "B":
            open_[place].append(event)
        elif event.get("ph") == "E" and open_[place]:
            begun = open_[place].pop()
            length = float(event["ts"]) - float(begun["ts"])
            interval = microseconds({"ts": begun["ts"], "dur": length})
            yield str(begun.get("name")), begun.get("pid"), interval
