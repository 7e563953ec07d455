"""Step timings measured in a profiler trace, and helpers shared by the trace parsers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rehearsal.topologies.units import Seconds, parse_quantity

_MICROSECOND: Seconds = parse_quantity("1 us", "s")
_COLLECTIVE_PATTERNS = (
    (r"all_?reduce", "all-reduce"),
    (r"reduce_?scatter", "reduce-scatter"),
    (r"all_?gather", "all-gather"),
    (r"all_?to_?all", "all-to-all"),
    (r"broadcast", "broadcast"),
    (r"send|recv", "send"),
    (r"reduce", "reduce"),
    (r"gather", "gather"),
    (r"scatter", "scatter"),
    (r"barrier", "barrier"),
)


@dataclass(frozen=True, slots=True)
class TracedStep:
    """Mean compute, communication and idle time per step of the traced device or process.

    Optional fields are None if the trace lacks the information.

    Fields:
        source: The tool that wrote the trace.
        exposed_s: Communication time that no compute overlaps, by collective type.
        under_way_s: Total communication time, by collective type.
        idle_s: Time without compute or communication.
        is_median: Whether this is the median step of a log, which has no breakdown.
    """

    source: str
    num_steps: int
    step_time_s: Seconds
    compute_s: Seconds | None
    exposed_s: Mapping[str, Seconds] | None
    under_way_s: Mapping[str, Seconds]
    idle_s: Seconds | None
    world_size: int | None = None
    is_median: bool = False


def classify_collective(name: str) -> str:
    """Return the collective type for the name of a kernel or call.

    >>> classify_collective("ncclDevKernel_AllReduce_Sum_f32_RING_LL")
    'all-reduce'
    >>> classify_collective("_allgather_base")
    'all-gather'
    """
    lowercase_name = name.lower()
    return next(
        (kind for pattern, kind in _COLLECTIVE_PATTERNS if re.search(pattern, lowercase_name)),
        "other",
    )


def event_interval(event: Mapping[str, Any]) -> tuple[Seconds, Seconds]:
    """Return the start and end of a Chrome trace event of type `X`, in seconds."""
    start, duration = float(event["ts"]), float(event["dur"])
    return start * _MICROSECOND, (start + duration) * _MICROSECOND
