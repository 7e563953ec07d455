"""The time breakdown and the communication table of a step, for any engine.

Each rank's step is partitioned into:

* compute: kernels at their standalone speed, or time-sliced on shared CPU cores;
* exposed communication: messages on the compute stream, the slowdown of kernels that overlap
  communication, and idle time while one of the rank's messages is in flight;
* host: the device waits for the launch of a kernel or message;
* bubble: the device waits for input, or for the gradient norm of all stages;
* synchronization: the device waits for other ranks' optimizers at the end of the step;
* other: any remainder.

With offloading, the CPU optimizer step and exposed host copies are then moved out of compute. The
bubble is split into the wait for a slower stage and the rest, which the schedule causes. The wait
for the data loader is added. All components are averaged over devices and sum to the step time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import fsum
from statistics import fmean
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.prediction.results.timeline import Timeline
from rehearsal.simulator.prediction.step.steady_state import TimeWindow
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    Axis,
    Message,
    Pattern,
    Workload,
    list_sequence_messages,
)
from rehearsal.units import Bytes, Seconds

_ROUNDING_TOLERANCE = 1e-13  # from summing in a different order


@dataclass(frozen=True, slots=True)
class Breakdown:
    """The components of the step time, averaged over devices [s].

    Fields:
        schedule_bubble_s: Idle time while a pipeline fills and drains.
        uneven_stages_s: Idle time because another pipeline rank has more work.
    """

    compute_s: Seconds
    exposed_communication_s: Seconds
    schedule_bubble_s: Seconds
    synchronization_s: Seconds
    host_s: Seconds
    other_s: Seconds
    cpu_optimizer_s: Seconds = 0.0
    host_copies_s: Seconds = 0.0
    uneven_stages_s: Seconds = 0.0
    data_loading_s: Seconds = 0.0

    @property
    def bubble_s(self) -> Seconds:
        """All time in which a pipeline rank waits for another [s]."""
        return self.schedule_bubble_s + self.uneven_stages_s

    @property
    def total(self) -> Seconds:
        """The step time [s]."""
        return (
            self.compute_s
            + self.exposed_communication_s
            + self.bubble_s
            + self.synchronization_s
            + self.host_s
            + self.other_s
            + self.cpu_optimizer_s
            + self.host_copies_s
            + self.data_loading_s
        )


def components_to_json(components: Mapping[str, float]) -> dict[str, Any]:
    """Return the fields of a `Breakdown` as JSON, with the whole bubble as one component."""
    content = dict(components)
    content["bubble_s"] = content.pop("schedule_bubble_s") + content.pop("uneven_stages_s")
    return content


@dataclass(frozen=True, slots=True)
class CommTableRow:
    """A communication-table row: one collective's calls and bytes per step on one mesh axis.

    Fields:
        op: The communication pattern.
        bytes: Message sizes summed over calls. A call counts once per group.
        count: Number of calls.
    """

    op: Pattern
    axis: Axis
    bytes: Bytes
    count: int


class _CommIntervals(NamedTuple):
    """When a rank's messages were in flight, and that or being launched; sorted and disjoint."""

    in_flight: Sequence[TimeWindow]
    with_launches: Sequence[TimeWindow]


def compute_breakdown(timeline: Timeline) -> Breakdown:
    """Return the time breakdown of a step, averaged over devices."""
    return compute_breakdowns(timeline, ())[0]


def compute_breakdowns(timeline: Timeline, windows: Sequence[TimeWindow]) -> list[Breakdown]:
    """Return the time breakdown of the whole step, then that of `windows` if given.

    Args:
        windows: One time window per rank, from the end of a kernel to the end of another.
    """
    # The first six fields of each `Breakdown`, summed over all GPUs.
    totals = [[0.0] * 6 for _ in range(2 if windows else 1)]
    for rank, (sim_rank, activity) in enumerate(
        zip(timeline.sim_ranks, timeline.activity, strict=True)
    ):
        ends = (end for _, end in activity.comm_spans)
        comm_intervals = _CommIntervals(
            merge_intervals(sorted(activity.comm_spans)),
            merge_intervals(sorted(zip(activity.launch_starts, ends, strict=True))),
        )
        start = timeline.start_times[rank]
        end = start + timeline.step_time
        rank_components = [_rank_breakdown(activity.compute_spans, comm_intervals, start, end)]
        if windows:
            start, end = windows[rank]
            spans_in_window = [span for span in activity.compute_spans if start < span[1] <= end]
            rank_components.append(_rank_breakdown(spans_in_window, comm_intervals, start, end))
        # A simulated rank counts once for each GPU that it represents.
        for total, components in zip(totals, rank_components, strict=True):
            for index, component in enumerate(components):
                total[index] += sim_rank.multiplicity * component
    num_devices = sum(sim_rank.multiplicity for sim_rank in timeline.sim_ranks)
    return [Breakdown(*(component / num_devices for component in total)) for total in totals]


def _rank_breakdown(
    compute_spans: Sequence[tuple[Seconds, Seconds, Seconds, Seconds]],
    comm_intervals: _CommIntervals,
    window_start: Seconds,
    window_end: Seconds,
) -> tuple[float, ...]:
    """Return one rank's compute, communication, bubble, sync, host and other time.

    Args:
        compute_spans: (start, end, kernel time, communication time) of each compute-stream op.
    """
    compute = exposed = host = 0.0
    idle_intervals: list[TimeWindow] = []
    previous_end = window_start
    for start, finish, kernel_time, comm_time in compute_spans:
        compute += kernel_time
        exposed += comm_time
        host += (finish - start) - kernel_time - comm_time
        if start != previous_end:
            idle_intervals.append((previous_end, start))
        previous_end = finish
    idle_intervals.append((previous_end, window_end))
    comm_during_idle = overlap_durations(idle_intervals, comm_intervals.with_launches)
    idle_and_comm = zip(idle_intervals, comm_during_idle, strict=True)
    pure_idle = [end - start - comm_overlap for (start, end), comm_overlap in idle_and_comm]
    in_flight_during_idle = sum(overlap_durations(idle_intervals, comm_intervals.in_flight))
    exposed += in_flight_during_idle
    host += max(sum(comm_during_idle) - in_flight_during_idle, 0.0)
    # The last idle interval follows the rank's last kernel: synchronization.
    components = (compute, exposed, sum(pure_idle[:-1]), pure_idle[-1], host)
    duration = window_end - window_start
    remainder = duration - sum(components)
    return (*components, remainder if abs(remainder) > _ROUNDING_TOLERANCE * duration else 0.0)


def compute_stage_wait(
    timeline: Timeline, windows: Sequence[TimeWindow], num_extra_rounds: int
) -> Seconds:
    """Return by how much the busiest pipeline rank works longer than the mean one [s].

    Args:
        windows: One round of micro-batches on each rank, if the step is extrapolated.
        num_extra_rounds: How many such rounds the full step has beyond those of `timeline`.
    """
    busy_times: dict[int, Seconds] = defaultdict(float)
    num_gpus: Counter[int] = Counter()
    for rank, sim_rank in enumerate(timeline.sim_ranks):
        spans = timeline.activity[rank].compute_spans
        busy_time = fsum(end - start for start, end, _, _ in spans)
        if windows:
            first, last = windows[rank]
            round_time = fsum(end - start for start, end, _, _ in spans if first < end <= last)
            busy_time += num_extra_rounds * round_time
        busy_times[sim_rank.pipeline] += sim_rank.multiplicity * busy_time
        num_gpus[sim_rank.pipeline] += sim_rank.multiplicity
    stage_times = [time / num_gpus[stage] for stage, time in busy_times.items()]
    longest = max(stage_times)
    wait = longest - fmean(stage_times)
    return wait if wait > _ROUNDING_TOLERANCE * longest else 0.0


def overlap_durations(
    windows: Sequence[TimeWindow], intervals: Sequence[TimeWindow]
) -> list[Seconds]:
    """Return how long each window overlaps any of the disjoint `intervals`; both are sorted."""
    durations: list[Seconds] = []
    first = 0
    num_intervals = len(intervals)
    for start, end in windows:
        while first < num_intervals and intervals[first][1] <= start:
            first += 1
        duration = 0.0
        index = first
        while index < num_intervals and intervals[index][0] < end:
            other_start, other_end = intervals[index]
            overlap_start = other_start if other_start > start else start  # noqa: FURB136 - faster than max
            overlap = (other_end if other_end < end else end) - overlap_start  # noqa: FURB136
            if overlap > 0:
                duration += overlap
            index += 1
        durations.append(duration)
    return durations


def merge_intervals(intervals: list[TimeWindow]) -> list[TimeWindow]:
    """Return the union of sorted intervals."""
    merged: list[TimeWindow] = []
    for start, end in intervals:
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


CallCounts = Mapping[tuple[Pattern, Axis, Bytes], int]
"""Calls per step by pattern, mesh axis and message size."""


def build_comm_table(workload: Workload, dims: ParallelDims) -> tuple[CommTableRow, ...]:
    """Return the communication table of one step, over the whole job."""
    return comm_table_from_calls(count_calls(workload, dims))


# The points of a sweep over hardware share their workloads.
_MESSAGE_COUNTS: WeakKeyDictionary[Workload, dict[ParallelDims, Mapping[Message, int]]] = (
    WeakKeyDictionary()
)


def count_calls(workload: Workload, dims: ParallelDims) -> CallCounts:
    """Count the communication calls of one step over the whole job.

    Calls are counted per size before multiplying, so that byte totals are bit-identical whether or
    not equivalent ranks are simulated only once.
    """
    calls: dict[tuple[Pattern, Axis, Bytes], int] = defaultdict(int)
    for message, count in count_messages(workload, dims).items():
        calls[message.pattern, message.axis, message.num_bytes] += count
    return dict(calls)


def count_messages(workload: Workload, dims: ParallelDims) -> Mapping[Message, int]:
    """Count how often all process groups together send each distinct message in one step."""
    counts_by_mesh = _MESSAGE_COUNTS.setdefault(workload, {})
    if dims not in counts_by_mesh:
        counts_by_mesh[dims] = _count_messages(workload, dims)
    return counts_by_mesh[dims]


def _count_messages(workload: Workload, dims: ParallelDims) -> Mapping[Message, int]:
    calls: Counter[Message] = Counter()
    messages_by_sequence = dict(
        zip(workload.sequences, list_sequence_messages(workload.sequences), strict=True)
    )
    axes = {item.axis for messages in messages_by_sequence.values() for item, _ in messages}
    group_sizes = {axis: int(dims.group_layout(axis).ranks) for axis in axes}
    for sequence, ranks, num_ops in workload.iter_calls():
        senders = [workload.sim_ranks[rank] for rank in ranks]
        multiplicity = sum(
            rank.multiplicity for rank in senders if rank.pipeline == senders[0].pipeline
        )
        for item, count in messages_by_sequence[sequence]:
            # A simulated rank stands for several process groups, each of which makes the call.
            num_groups = max(1, multiplicity // group_sizes[item.axis])
            calls[item] += num_ops * int(count) * num_groups
    return calls


def comm_table_from_calls(calls: CallCounts) -> tuple[CommTableRow, ...]:
    """Aggregate call counts by pattern and mesh axis."""
    sizes_by_kind: dict[tuple[Pattern, Axis], list[tuple[Bytes, int]]] = defaultdict(list)
    for (pattern, axis, size), count in calls.items():
        sizes_by_kind[pattern, axis].append((size, count))
    return tuple(
        CommTableRow(
            op=pattern,
            axis=axis,
            bytes=fsum(size * count for size, count in sizes),
            count=sum(count for _, count in sizes),
        )
        for (pattern, axis), sizes in sorted(sizes_by_kind.items())
    )
