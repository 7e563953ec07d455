"""Add the exchange of gradients to the timeline of a synchronous job, whose steps contain it.

The simulation has each node's whole step, and then its wait for the slowest node. In reality a node
computes, then waits, and then has the part of the exchange that its backward pass did not hide. The
exchange keeps the place that it has in the predicted step, counted from the end.

Limits: a node waits once in a step, and has all its exposed communication at the end, although FSDP
and model parallelism spread both over the layers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow, merge_intervals
from rehearsal.simulator.prediction.results.timeline import transfer_start
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.worker_timeline import (
    SERVERS,
    Interval,
    WorkerCollective,
    WorkerMessage,
    WorkerSpan,
    WorkerTimeline,
)
from rehearsal.simulator.primitives.workload import (
    DATA_PARALLEL_AXES,
    SERVER_PATTERNS,
    Pattern,
    list_sequence_messages,
)
from rehearsal.units import Bytes, Ratio, Seconds

MAX_FLAG_BYTES: Bytes = 64.0
"""A collective up to this size only carries a norm or a flag, and a timeline omits it."""


class _Exchange(NamedTuple):
    """The messages of one kind between replicas.

    Fields:
        lead, slack: How long before the step's end the first starts and the last ends.
        busy: See `WorkerCollective`.
    """

    size: Bytes
    lead: Seconds
    slack: Seconds
    busy: tuple[tuple[Ratio, Ratio], ...]

    def place(self, step_start: Seconds, step_end: Seconds) -> Interval:
        """Return when the messages of a step run."""
        start = max(step_end - self.lead, step_start)
        return Interval(start, max(step_end - self.slack, start))


def name_synchronous_rows(plan: ResolvedPlan) -> str:
    """Return `worker` if each row of a synchronous job is one replica, and otherwise `node`."""
    return "worker" if plan.cluster.nodes in {1, plan.parallelism.data} else "node"


def sum_exchange_bytes(
    ledger: Iterable[CommTableRow], num_replicas: int, num_rows: int
) -> dict[Pattern, Bytes]:
    """Return the bytes of each op between replicas; of a push or pull, those of one row."""
    # A node pushes and pulls only its own part of a replica that spans several nodes.
    row_fraction = min(num_replicas / num_rows, 1.0)
    sizes: dict[Pattern, Bytes] = defaultdict(float)
    for row in ledger:
        if row.axis in DATA_PARALLEL_AXES and row.bytes > MAX_FLAG_BYTES * row.count:
            sizes[row.op] += row_fraction * row.bytes if row.op in SERVER_PATTERNS else row.bytes
    return sizes


def split_synchronous_steps(timeline: WorkerTimeline, context: SimulationContext) -> WorkerTimeline:
    """Return the timeline of nodes with compute, waiting and messages in their true order."""
    step = context.median_step
    if timeline.num_workers == 1:
        timeline = _copy_to_replicas(timeline, step.plan.parallelism.data)
    timeline = replace(timeline, noun=name_synchronous_rows(context.plan))
    exchanges = dict(_iter_exchanges(step, timeline.num_workers))
    exposed_time = sum(row.exposed_s for row in step.messages[0])
    steps_by_worker = [
        [span for span in timeline.rows[worker] if span.kind == "step"]
        for worker in range(timeline.num_workers)
    ]

    spans = []
    messages: list[WorkerMessage] = []
    collectives = []
    for steps in zip(*steps_by_worker, strict=False):  # only some nodes have begun the last step
        start = steps[0].start
        end = max(own.end for own in steps)
        for own in steps:
            computed = max(own.end - exposed_time, start)
            spans.append(WorkerSpan(own.worker, "step", start, computed, 1))
            if own.end < end:
                spans.append(WorkerSpan(own.worker, "waiting", computed, end - exposed_time))
        for op, exchange in exchanges.items():
            times = exchange.place(start, end)
            if op == "push":
                messages += (_build_push(own, exchange, exposed_time) for own in steps)
                update_time = context.servers.optimizer_time(context.num_parameters)
                update_start = max(times.end - update_time, times.start)
                spans.append(WorkerSpan(SERVERS, "update", update_start, times.end))
            elif op == "pull":
                updated = min(max(exchanges["push"].place(start, end).end, times.start), times.end)
                messages += (
                    WorkerMessage(op, SERVERS, own.worker, exchange.size, *times, None, updated)
                    for own in steps
                )
            else:
                workers = range(len(steps))
                collectives.append(
                    WorkerCollective(op, workers, exchange.size, *times, exchange.busy)
                )
    return replace(
        timeline, spans=tuple(spans), messages=tuple(messages), collectives=tuple(collectives)
    )


def _build_push(step: WorkerSpan, exchange: _Exchange, exposed_time: Seconds) -> WorkerMessage:
    """Return a node's push, which does not wait for the other nodes."""
    times = exchange.place(step.start, step.end)
    computed = min(max(step.end - exposed_time, times.start), times.end)
    return WorkerMessage("push", step.worker, SERVERS, exchange.size, *times, 0, computed)


def _copy_to_replicas(timeline: WorkerTimeline, num_replicas: int) -> WorkerTimeline:
    """Give the timeline of a job's only node to each of its replicas."""
    replicas = range(num_replicas)
    return replace(
        timeline,
        timed=timeline.timed * num_replicas,
        spans=tuple(span._replace(worker=each) for span in timeline.spans for each in replicas),
        updates=tuple(own._replace(worker=each) for own in timeline.updates for each in replicas),
    )


def _iter_exchanges(step: Prediction, num_rows: int) -> Iterator[tuple[Pattern, _Exchange]]:
    """Yield each kind of message between replicas, with the bytes of one row of the timeline."""
    sequences = step.job.workload.sequences
    messages = dict(zip(sequences, list_sequence_messages(sequences), strict=True))
    transfers = defaultdict(list)
    for span in step.timeline.spans:
        for message, _ in messages[span.op.sequence]:
            if message.axis in DATA_PARALLEL_AXES and message.num_bytes > MAX_FLAG_BYTES:
                transfers[message.pattern].append((transfer_start(span), span.end))
    step_end = max(span.end for span in step.timeline.spans)
    sizes = sum_exchange_bytes(step.ledger, step.plan.parallelism.data, num_rows)
    for op, intervals in transfers.items():
        busy = merge_intervals(sorted(intervals))
        start, end = busy[0][0], busy[-1][1]
        duration = (end - start) or 1.0
        fractions = tuple(((a - start) / duration, (b - start) / duration) for a, b in busy)
        yield op, _Exchange(sizes[op], step_end - start, step_end - end, fractions)
