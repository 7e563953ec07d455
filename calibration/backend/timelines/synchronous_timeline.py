"""Build the timeline of a synchronous job from the logs of its processes.

A row is a node, or a data-parallel replica if the job has one node. It waits whenever it does not
compute while another row does. The backend starts each step after a barrier, so a process counts
its times from there, and the steps are laid end to end. The sizes are those of the run's ledger.

Limits: with real compute, torch hides when a bucket starts. A collective then runs from the last
gradient until all are reduced, and the collectives within the passes, as of FSDP, count as compute.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence

from rehearsal.calibration.backend.parameter_servers.process_layout import (
    build_process_layout,
    list_process_nodes,
)
from rehearsal.calibration.backend.timelines.activity_log import ActivityLog
from rehearsal.calibration.backend.timelines.row_spans import (
    build_step_spans,
    build_waiting_spans,
    subtract,
)
from rehearsal.simulator.analyses.traces.interval_union import Interval, IntervalUnion
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers import worker_timeline
from rehearsal.simulator.prediction.workers.synchronous_timeline import (
    name_synchronous_rows,
    sum_exchange_bytes,
)
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    WorkerCollective,
    WorkerMessage,
    WorkerSpan,
    WorkerTimeline,
)
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, Seconds


def build_synchronous_timeline(
    plan: ResolvedPlan,
    logs: Sequence[ActivityLog],
    ledger: Sequence[CommTableRow],
    *,
    is_replay: bool,
) -> WorkerTimeline:
    """Return the timeline of a run, given the log of each process, with the servers last."""
    rows = _list_rows(plan, len(logs), is_replay=is_replay)
    workers = range(max(rows) + 1)
    sizes = sum_exchange_bytes(ledger, plan.parallelism.data, len(workers))
    spans: list[WorkerSpan] = []
    messages: list[WorkerMessage] = []
    collectives: list[WorkerCollective] = []
    time = 0.0  # where the next step is laid, without the barrier before it
    for index in range(len(logs[0].periods)):
        step = _Step([_ProcessStep(log, index, time) for log in logs], rows)
        spans += step.iter_spans()
        for op, size in sizes.items():
            if op == "push":
                messages += [step.build_push(worker, size) for worker in workers]
            elif op == "pull":
                messages += [step.build_pull(worker, size) for worker in workers]
            else:
                collectives.append(WorkerCollective(op, workers, size, *step.time_collective(op)))
        time = step.end
    num_servers = 0
    if plan.data_parallel.uses_servers:
        num_servers = build_process_layout(plan).num_servers or 1  # or the GPUs of the only node
    return WorkerTimeline(
        noun=name_synchronous_rows(plan),
        num_servers=num_servers,
        period_steps=1,
        timed=(worker_timeline.Interval(0.0, time),) * len(workers),
        spans=tuple(spans),
        messages=tuple(messages),
        collectives=tuple(collectives),
        updates=(),
    )


def _list_rows(plan: ResolvedPlan, num_processes: int, *, is_replay: bool) -> list[int]:
    """Return the row of each process. The CPU process of a node shares the row of its GPUs."""
    num_nodes = plan.cluster.nodes
    if num_nodes > 1:
        nodes = range(num_processes) if is_replay else list_process_nodes(plan)
        return [node if node < num_nodes else SERVERS for node in nodes]
    dims = plan.parallelism.parallel_dims
    positions = (rank % int(dims.ranks_per_stage) for rank in range(plan.world_size))
    replicas = [dims.simulated_rank(0, position, 1).data for position in positions]
    return replicas + [SERVERS] * (num_processes - plan.world_size)


class _ProcessStep:
    """What one process has done in one step, in the times of the timeline."""

    def __init__(self, log: ActivityLog, index: int, step_start: Seconds) -> None:
        self._log = log
        self._first, self._last = log.periods[index]
        self._shift = step_start - self._first
        self.end = self._last + self._shift
        self.updates = self._select(log.updates)
        self._gradient_syncs = self._select(log.gradient_syncs)
        blocked = IntervalUnion(self._select(log.blocked) + self._gradient_syncs)
        self.computing = list(subtract(self._select(log.steps), blocked))

    def _select(self, intervals: Iterable[Interval]) -> list[Interval]:
        return [
            (start + self._shift, min(end, self._last) + self._shift)
            for start, end in intervals
            if self._first <= start <= self._last
        ]

    def list_joins(self, op: Pattern) -> list[Interval]:
        """Return when it took part in each bucket of an op, or else in the gradient reduction."""
        joins = (join for join in self._log.joins if op in join.sizes)
        intervals = self._select((join.posted, join.done or join.posted) for join in joins)
        return intervals or self._gradient_syncs

    def list_arrivals(self, op: Pattern, senders: Container[int]) -> list[Seconds]:
        """Return when it had received each part of a push or pull from some processes."""
        parts = (each for each in self._log.receives if each.op == op and each.peer in senders)
        return [end for _, end in self._select((x.posted, x.done or x.posted) for x in parts)]


class _Step:
    """One step of all processes."""

    def __init__(self, processes: Sequence[_ProcessStep], rows: Sequence[int]) -> None:
        self._processes = processes
        self._ranks_by_row: dict[int, list[int]] = defaultdict(list)
        for rank, row in enumerate(rows):
            self._ranks_by_row[row].append(rank)
        self._num_workers = max(rows) + 1
        self.end = max(process.end for process in processes)

    def _list_devices(self, row: int) -> list[_ProcessStep]:
        """Return a row's processes but for that of its CPU, which awaits pushes all the time."""
        processes = (self._processes[rank] for rank in self._ranks_by_row[row])
        return [process for process in processes if process.computing]

    def iter_spans(self) -> Iterator[WorkerSpan]:
        """Yield the compute and the waiting of each row, and the updates of the servers."""
        anyone_computing = [each for process in self._processes for each in process.computing]
        for worker in range(self._num_workers):
            computing = (each for own in self._list_devices(worker) for each in own.computing)
            steps = build_step_spans(worker, "step", computing)
            yield from steps
            yield from build_waiting_spans(worker, anyone_computing, steps)
        updates = IntervalUnion(each for process in self._processes for each in process.updates)
        yield from (WorkerSpan(SERVERS, "update", start, end) for start, end in updates)

    def time_collective(self, op: Pattern) -> Interval:
        """Return when the last process joined the first bucket of an op, and when all had ended."""
        joins = [each for process in self._processes if (each := process.list_joins(op))]
        start = max(min(start for start, _ in own) for own in joins)
        return start, max(end for own in joins for _, end in own)

    def build_push(self, worker: int, size: Bytes) -> WorkerMessage:
        """Return a row's push, which ends when the last process has received its part."""
        joins = [
            join for device in self._list_devices(worker) for join in device.list_joins("push")
        ]
        senders = self._ranks_by_row[worker]
        arrivals = [
            time for each in self._processes for time in each.list_arrivals("push", senders)
        ]
        starts = [start for start, _ in joins]
        end = _find_end(joins, arrivals, max(starts))
        return WorkerMessage("push", worker, SERVERS, size, min(starts), end, 0, max(starts))

    def build_pull(self, worker: int, size: Bytes) -> WorkerMessage:
        """Return a row's pull. The servers answer each bucket once they have all pushes of it."""
        devices = self._list_devices(worker)
        joins = [join for device in devices for join in device.list_joins("pull")]
        everyone = range(len(self._processes))
        arrivals = [time for device in devices for time in device.list_arrivals("pull", everyone)]
        start, _ = self.time_collective("pull")
        end = _find_end(joins, arrivals, start)
        last_ready = max(time for each in self._processes for time, _ in each.list_joins("pull"))
        return WorkerMessage("pull", SERVERS, worker, size, start, end, None, min(last_ready, end))


def _find_end(joins: Sequence[Interval], arrivals: Sequence[Seconds], earliest: Seconds) -> Seconds:
    """Return the last arrival; without any, the row is its own server.

    It can seem to come before `earliest`, because processes leave the barrier at different times.
    """
    return max(earliest, *(arrivals or [end for _, end in joins]))
