"""The law that every measured `WorkerTimeline` obeys, and a launch that checks it."""

from collections import Counter
from functools import partial
from itertools import pairwise

import pytest

from rehearsal.calibration.backend.async_training.rank_main import train_async
from rehearsal.calibration.backend.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.backend.measuring.measurement import aggregate_reports
from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.timelines.activity_log import run_logged, split_logs
from rehearsal.calibration.backend.timelines.relaxed_timeline import build_relaxed_timeline
from rehearsal.simulator.prediction.workers.worker_timeline import SERVERS

ROUNDING = 1e-6  # of times that were shifted [s]
# A busy machine can take the core away between the log's clock and the report's.
PREEMPTION = 0.1
NUMBER_BYTES = 8


def sum_bytes(timeline):
    sizes = Counter()
    for each in (*timeline.messages, *timeline.collectives):
        sizes[each.op] += each.size
    return sizes


def check_order(timeline):
    """No row does two things at once, nothing ends before it starts, and times start at 0."""
    assert min(timed.start for timed in timeline.timed) == 0
    for each in (*timeline.spans, *timeline.messages, *timeline.collectives):
        assert -ROUNDING <= each.start <= each.end
    for message in timeline.messages:
        assert message.start <= message.departure <= message.end
    for row, spans in timeline.rows.items():
        assert all(span.kind == "update" for span in spans) or row != SERVERS
        assert all(first.end <= second.start + ROUNDING for first, second in pairwise(spans))


def check_relaxed_timeline(timeline, plan, reports, measured):
    """Hold a relaxed scheme's timeline to the reports, which know nothing of the logs."""
    check_order(timeline)
    sync = plan.synchronization
    num_periods = len(measured.step_times)
    num_devices = devices_per_worker(plan)
    for worker, (start, end) in enumerate(timeline.timed):
        report = reports[worker * num_devices]
        # Between periods, a worker loads its batches, which is not timed.
        untimed = num_periods * PREEMPTION
        assert -ROUNDING <= end - start - report.period * sum(report.times) < untimed
        if measured.is_periodic and not sync.spec.shares_batch:
            assert timeline.count_steps(worker) == pytest.approx(num_periods * report.period)
    if sync.portions:
        useful = sum(timeline.count_steps(row, {"step"}) for row in range(timeline.num_workers))
        assert useful == pytest.approx(num_periods * sync.portions)

    assert timeline.staleness == Counter(measured.staleness)
    pushes = [message for message in timeline.messages if message.op == "push"]
    assert set(timeline.staleness) <= {push.staleness for push in pushes}
    if num_discarded := sum(push.staleness is None for push in pushes):
        lost = sum(timeline.count_steps(row, {"lost step"}) for row in range(timeline.num_workers))
        assert lost == pytest.approx(num_discarded)

    sizes = sum_bytes(timeline)
    ledger = sum_bytes_between_workers(reports, num_devices)
    # Each device of a worker sends its own copy of a number, which the ledger counts once.
    copies = sum(message.op == "send" for message in timeline.messages) * (num_devices - 1)
    for op in {*ledger, *sizes}.difference(sync.spec.variable_messages(sync)):
        if measured.is_periodic:
            expected = num_periods * ledger[op]
            assert sizes[op] == pytest.approx(expected, abs=ROUNDING + copies * NUMBER_BYTES)


def sum_bytes_between_workers(reports, num_devices):
    """Return the ledger of a period without the collectives within a worker."""
    sizes = Counter()
    for report in reports:
        for op, axis, group_size, total_bytes, _ in report.comm_stats:
            if axis == "data" and (op in {"push", "pull", "send"} or group_size > num_devices):
                sizes[op] += float(total_bytes / group_size)
    return sizes


def check_synchronous_timeline(measured):
    """Hold a synchronous job's timeline to its step times and its ledger."""
    timeline = measured.worker_timeline
    check_order(timeline)
    num_steps = len(measured.step_times)
    for worker, (_, end) in enumerate(timeline.timed):
        assert timeline.count_steps(worker) == pytest.approx(num_steps)
        assert -ROUNDING <= end - sum(measured.step_times) < num_steps * PREEMPTION
    ledger = Counter()
    for row in measured.comm_table:
        if row.axis in {"data", "shard", "replicate"} and row.bytes > 64 * row.count:
            # The ledger has the push and the pull of one worker.
            num_copies = timeline.num_workers if row.op in {"push", "pull"} else 1
            ledger[row.op] += num_steps * num_copies * row.bytes
    assert sum_bytes(timeline) == pytest.approx(ledger)
    assert timeline.messages_per_step == pytest.approx(dict.fromkeys(ledger, 1))


def train_async_with_law(worlds, task, plan):
    """Run a relaxed scheme on the shared ranks, check its timeline, and return the reports."""
    rank_fn = partial(run_logged, partial(train_async, task, plan))
    reports, logs = split_logs(worlds.run(rank_fn, num_processes(plan)))
    timeline = build_relaxed_timeline(plan, logs, plan.synchronization.cycle_steps)
    check_relaxed_timeline(timeline, plan, reports, aggregate_reports(plan, task.warm_up, reports))
    return reports
