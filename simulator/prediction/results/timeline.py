"""The timeline of a step: the start and end time of every op on every simulated rank."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from typing_extensions import override

from rehearsal.simulator.engines.op_dependencies import get_workload_order
from rehearsal.simulator.engines.op_graph import OpTimes
from rehearsal.simulator.prediction.results.lazy_fields import new_lazy
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.step_time import step_start_times, step_time
from rehearsal.simulator.primitives.workload import Op, SimulatedRank, Stream
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Seconds


class Span(NamedTuple):
    """The execution of one op on one rank.

    Fields:
        rank: Index of the simulated rank.
        start: When its stream and all its dependencies were ready. On a communication stream, no
            earlier than the host began to launch it.
        compute: Time spent in kernels.
        communication: Time spent in messages, plus the slowdown of kernels that overlap them. The
            rest of the span is waiting for the host.
    """

    op: Op
    rank: int
    start: Seconds
    end: Seconds
    compute: Seconds
    communication: Seconds

    @property
    def stream(self) -> Stream:
        """The stream on which the op ran."""
        return self.op.stream


def transfer_start(span: Span) -> Seconds:
    """Return when the host had launched an op of a communication stream, and it began to run."""
    return max(span.start, span.end - span.compute - span.communication)


class RankActivity(NamedTuple):
    """When one rank was computing and when it was communicating.

    Fields:
        compute_spans: `(start, end, kernel time, communication time)` of each op on the compute
            stream, in program order.
        comm_spans: `(start, end)` of the transfer of each op on other streams that sent any data.
        launch_starts: When the `Span` of each such op starts, which includes its launch.
    """

    compute_spans: list[tuple[Seconds, Seconds, Seconds, Seconds]]
    comm_spans: list[tuple[Seconds, Seconds]]
    launch_starts: list[Seconds]


@dataclass(frozen=True, slots=True, eq=False)
class Timeline:
    """The start and end of every op in one step, in program order per rank and stream.

    Fields:
        sim_ranks: The simulated ranks, and how many real ranks each stands for.
        spans: One per op and rank.
        step_time: End of the last op. If consecutive steps overlap, the longest time of any rank
            from its first op to its last.
        start_times: Start time of the step on each rank.
    """

    sim_ranks: tuple[SimulatedRank, ...]
    spans: tuple[Span, ...]
    step_time: Seconds
    start_times: tuple[Seconds, ...]

    @property
    def activity(self) -> list[RankActivity]:
        """The compute and communication activity of each rank."""
        activities = [RankActivity([], [], []) for _ in self.sim_ranks]
        for span in self.spans:
            op, rank, start, end, compute, communication = span
            if op.stream == "compute":
                activities[rank].compute_spans.append((start, end, compute, communication))
            elif communication > 0:
                activities[rank].comm_spans.append((transfer_start(span), end))
                activities[rank].launch_starts.append(start)
        return activities


class _LazyTimeline(Timeline):
    """A timeline whose spans are built on first access."""

    _job: Job
    _times: OpTimes | None = None  # None in a copy, which has its spans

    @cached_property
    @gc_disabled()
    @override
    def spans(self) -> tuple[Span, ...]:
        assert self._times is not None
        return _build_spans(self._job, self._times)

    @cached_property
    @gc_disabled()
    @override
    def activity(self) -> list[RankActivity]:
        times = self._times
        if times is None or times.contention_delay:
            return super().activity
        return _activity_from_times(self._job, times)


def build_timeline(job: Job, times: OpTimes) -> Timeline:
    """Build the timeline of a job whose ops ran at `times`."""
    return new_lazy(
        _LazyTimeline,
        _job=job,
        _times=times,
        sim_ranks=job.workload.sim_ranks,
        step_time=step_time(job, times),
        start_times=step_start_times(job, times),
    )


def _activity_from_times(job: Job, times: OpTimes) -> list[RankActivity]:
    """Return each rank's compute and communication intervals for a step without shared cores."""
    dependencies = get_workload_order(job.workload).dependencies
    ready = times.ready
    end = times.end
    sequence_index = job.workload.op_table.sequence_indices
    is_compute = dependencies.is_compute
    timings = [job.timings[sequence] for sequence in job.workload.sequences]
    compute_times = [float(timing.compute_time) for timing in timings]
    comm_times = [float(timing.comm_time) for timing in timings]
    delays = times.overlap_delay
    network_times = times.network_time
    activities = [RankActivity([], [], []) for _ in dependencies.ops_by_rank]
    for activity, program in zip(activities, dependencies.ops_by_rank, strict=True):
        for i in program:
            compute = compute_times[sequence_index[i]]
            communication = comm_times[sequence_index[i]]
            if i in network_times:
                communication = network_times[i]
            # The slowdown of overlapped kernels is a cost of communication, not of compute.
            if i in delays:
                communication += delays[i]
            if is_compute[i]:
                activity.compute_spans.append((ready[i], end[i], compute, communication))
            elif communication > 0:
                # The transfer fills the end of the op, after its launch.
                start = max(ready[i], times.host_start[i])
                activity.comm_spans.append((max(start, end[i] - compute - communication), end[i]))
                activity.launch_starts.append(start)
    return activities


def _build_spans(job: Job, times: OpTimes) -> tuple[Span, ...]:
    """Return one `Span` per op and rank, in the order of the job's ops."""
    times_by_sequence = {
        sequence: (float(timing.compute_time), float(timing.comm_time))
        for sequence, timing in job.timings.items()
    }
    contended_times = times.network_time
    slowdowns = times.overlap_delay
    op_times = zip(job.workload.ops, times.ready, times.host_start, times.end, strict=True)
    return tuple(
        Span(op, rank, start, end, compute_time, comm_time + slowdowns.get(index, 0.0))
        for index, (op, ready, launch, end) in enumerate(op_times)
        # These one-element loops bind local names inside the generator.
        for start in (ready if op.stream == "compute" else max(ready, launch),)
        for compute, communication in (times_by_sequence[op.sequence],)
        for comm_time in (contended_times.get(index, communication),)
        for compute_time in (compute + times.contention_delay.get(index, 0.0),)
        for rank in op.ranks
    )
