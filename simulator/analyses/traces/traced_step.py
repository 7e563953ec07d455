"""Step timings measured in a profiler trace, and helpers shared by the trace parsers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rehearsal.simulator.prediction.results.kernel_classes import DetailedClass
from rehearsal.simulator.profiles.step_components import RlPhase
from rehearsal.units import Bytes, Seconds, parse_quantity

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


class InvalidTraceError(Exception):
    """An unusable trace; the arguments are the problem and a hint."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedDevice:
    """The device that a trace ran on. Fields are empty or None if the trace does not say."""

    is_gpu: bool | None = None
    name: str = ""
    num_sms: int | None = None
    memory_bytes: Bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedRank:
    """The mean step of one of several traced ranks.

    Fields:
        communication_s: Time in communication kernels, including waiting and overlap.
        caused_wait_s: Time that collectives wait for this rank, averaged over all ranks.
    """

    rank: int
    step_time_s: Seconds
    compute_s: Seconds
    communication_s: Seconds
    idle_s: Seconds
    caused_wait_s: Seconds


@dataclass(frozen=True, slots=True)
class TracedStep:
    """Mean compute, communication and idle time per step and traced device or process.

    Optional fields are None if the trace lacks the information.

    Fields:
        source: The tool that wrote the trace.
        compute_s: Time in which any compute kernel runs.
        exposed_s: Communication time that no compute overlaps, by collective type. It excludes
            `rank_wait_s`.
        under_way_s: Total communication time including waiting, by collective type.
        idle_s: Time without compute, communication or copies.
        is_median: Whether this is the median step of a log, which has no breakdown.
        copies_s: Time in which only copies and memsets run.
        device_copies_s: The part of `copies_s` that involves no host memory and is in no class.
        input_wait_s: The part of `idle_s` that the host spends in PyTorch's `DataLoader`.
        optimizer_wait_s: The part of `idle_s` that the host spends in the optimizer.
        host_copies_s: Total time of copies to and from the host, overlapped or not.
        kernel_classes_s: Compute time by kernel class. A class other than `elementwise` includes
            the copies and memsets that its operators launch.
        backward_classes_s: The backward part of attention and convolutions.
        overlapped_classes_s: The part of each class that overlaps communication.
        transfer_s: `under_way_s` without waiting for traced ranks; None for a single rank.
        rank_wait_s: Exposed time that collectives wait for a late rank; None for a single rank.
        has_all_ranks: Whether every rank of every collective was traced. If not, `transfer_s` is
            an upper bound.
        ranks: Each traced rank, if there are several.
        late_rank: The rank that causes most of the waiting, if one does.
        has_step_count: False if nothing delimits the steps, so that the trace counts as one.
        is_profiled: Whether PyTorch's profiler recorded it, which slows the host.
        is_simulated: Whether it is a prediction's timeline.
        notes: Caveats of the reading.
        phases_s: The phases of an RL step. If there are any, `step_time_s` is that of the whole
            step, and the other times are those of one update.
    """

    source: str
    num_steps: int
    step_time_s: Seconds
    compute_s: Seconds | None = None
    exposed_s: Mapping[str, Seconds] | None = None
    under_way_s: Mapping[str, Seconds] = field(default_factory=dict)
    idle_s: Seconds | None = None
    world_size: int | None = None
    is_median: bool = False
    device: TracedDevice = field(default_factory=TracedDevice)
    copies_s: Seconds = 0.0
    device_copies_s: Seconds = 0.0
    input_wait_s: Seconds = 0.0
    optimizer_wait_s: Seconds = 0.0
    host_copies_s: Seconds = 0.0
    kernel_classes_s: Mapping[DetailedClass, Seconds] = field(default_factory=dict)
    backward_classes_s: Mapping[DetailedClass, Seconds] = field(default_factory=dict)
    overlapped_classes_s: Mapping[DetailedClass, Seconds] = field(default_factory=dict)
    transfer_s: Mapping[str, Seconds] | None = None
    rank_wait_s: Seconds | None = None
    has_all_ranks: bool = False
    ranks: tuple[TracedRank, ...] = ()
    late_rank: int | None = None
    has_step_count: bool = True
    is_profiled: bool = False
    is_simulated: bool = False
    notes: tuple[str, ...] = ()
    phases_s: Mapping[RlPhase, Seconds] = field(default_factory=dict)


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


def event_interval(event: Mapping[str, Any], origin: float = 0.0) -> tuple[Seconds, Seconds]:
    """Return the start and end of a Chrome trace event of type `X`, in seconds since `origin`.

    `origin` is in microseconds, like the event's `ts`.
    """
    start = float(event["ts"]) - origin
    duration = float(event["dur"])
    return start * _MICROSECOND, (start + duration) * _MICROSECOND
