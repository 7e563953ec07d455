"""The time breakdown and communication table of synthetic timelines."""

import pytest

from rehearsal.simulator.prediction.results.step_breakdown import (
    Breakdown,
    build_comm_table,
    compute_breakdown,
)
from rehearsal.simulator.prediction.results.timeline import Span, Timeline
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import (
    KernelSequence,
    Message,
    Op,
    Repeat,
    SimulatedRank,
    Workload,
)

EMPTY_SEQUENCE = KernelSequence("body", "message", ())
SINGLE_RANK = (SimulatedRank(0, 0, 0, 1),)


def make_span(stream, start, end, *, rank=0, compute=None, communication=0.0):
    """Build a span that computes throughout, unless `compute` is given."""
    op = Op(stream, (rank,), stream, EMPTY_SEQUENCE, (), blocks_host=False)
    kernel_time = end - start - communication
    if stream != "compute":
        kernel_time, communication = 0.0, end - start
    compute_time = kernel_time if compute is None else compute
    return Span(op, rank, start, end, compute_time, communication)


def breakdown_from_spans(step_time, *spans, sim_ranks=SINGLE_RANK):
    return compute_breakdown(Timeline(sim_ranks, spans, step_time, (0.0,) * len(sim_ranks)))


def test_kernel_time_counts_as_compute():
    assert breakdown_from_spans(5.0, make_span("compute", 0.0, 5.0)) == Breakdown(
        5.0, 0, 0, 0, 0, 0
    )


def test_messages_on_compute_stream_are_exposed():
    result = breakdown_from_spans(5.0, make_span("compute", 0.0, 5.0, communication=2.0))
    assert result == Breakdown(3.0, 2.0, 0, 0, 0, 0)


def test_launch_gaps_count_as_host_time():
    result = breakdown_from_spans(5.0, make_span("compute", 0.0, 5.0, compute=1.0))
    assert result == Breakdown(1.0, 0, 0, 0, 4.0, 0)


def test_idle_time_is_exposed_during_a_message_and_a_bubble_otherwise():
    # Idle from 2 to 8, a message from 1 to 5: 3 exposed, 3 bubble.
    result = breakdown_from_spans(
        9.0,
        make_span("compute", 0.0, 2.0),
        make_span("data", 1.0, 5.0),
        make_span("compute", 8.0, 9.0),
    )
    assert result == Breakdown(3.0, 3.0, 3.0, 0, 0, 0)


def test_messages_that_overlap_each_other_count_once():
    result = breakdown_from_spans(
        9.0,
        make_span("compute", 0.0, 2.0),
        make_span("data", 1.0, 5.0),
        make_span("send-forward", 3.0, 6.0),
        make_span("send-backward", 4.0, 4.5),
        make_span("compute", 8.0, 9.0),
    )
    assert result == Breakdown(3.0, 4.0, 2.0, 0, 0, 0)


def test_overlapped_messages_are_not_exposed():
    result = breakdown_from_spans(5.0, make_span("compute", 0.0, 5.0), make_span("data", 1.0, 4.0))
    assert result == Breakdown(5.0, 0, 0, 0, 0, 0)


def test_final_idle_time_is_synchronization_except_during_own_messages():
    result = breakdown_from_spans(9.0, make_span("compute", 0.0, 2.0), make_span("data", 2.0, 5.0))
    assert result == Breakdown(2.0, 3.0, 0, 4.0, 0, 0)


def test_breakdown_weights_each_simulated_rank_by_the_devices_it_represents():
    sim_ranks = (SimulatedRank(0, 0, 0, 3), SimulatedRank(0, 1, 0, 1))
    result = breakdown_from_spans(
        4.0,
        make_span("compute", 0.0, 4.0),
        make_span("compute", 0.0, 2.0, rank=1),
        sim_ranks=sim_ranks,
    )
    assert result == Breakdown((3 * 4.0 + 2.0) / 4, 0, 0, 2.0 / 4, 0, 0)
    assert result.total == pytest.approx(4.0)


def test_comm_table_counts_a_collective_once_per_process_group():
    tp_all_reduce = Message("sum", "all-reduce", "tensor", 8.0)
    gradients = Message("gradients", "all-reduce", "data", 16.0)
    send = Message("send", "send", "pipeline", 2.0)
    tp_all_reduces = Repeat((tp_all_reduce, Repeat((tp_all_reduce,), 2)), 3)
    sequence = KernelSequence("body", "forward", (tp_all_reduces, gradients, send))
    ops = tuple(Op("op", (0,), "compute", sequence, (), blocks_host=False) for _ in range(5))
    comm_table = build_comm_table(
        Workload((SimulatedRank(0, 0, 0, 8),), ops), ParallelDims(tensor=4, data=2, pipeline=1)
    )
    # 8 devices: 2 groups of 4 tensor ranks, 4 groups of 2 replicas, 8 senders.
    assert {(row.op, row.axis): (row.bytes, row.count) for row in comm_table} == {
        ("all-reduce", "tensor"): (5 * 9 * 2 * 8.0, 5 * 9 * 2),
        ("all-reduce", "data"): (5 * 4 * 16.0, 5 * 4),
        ("send", "pipeline"): (5 * 8 * 2.0, 5 * 8),
    }
