"""The op graph that both engines read, and deadlock detection."""

import pytest

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import DeadlockError, build_op_graph, raise_deadlock
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.timing.op_timing import kernel_timing

SEQUENCE = KernelSequence("body", "message", ())
TIMINGS = {SEQUENCE: kernel_timing(1.0, 0.0)}
TWO_RANKS = (SimulatedRank(0, 0, 0, 1), SimulatedRank(0, 1, 0, 1))


def make_op(name, ranks, stream="compute", after=(), *, host_waits=False):
    return Op(name, ranks, stream, SEQUENCE, after, host_waits)


def make_workload(*ops):
    return Workload(TWO_RANKS, ops)


def test_consecutive_ops_on_a_stream_get_a_dependency_edge():
    graph = build_op_graph(
        make_workload(
            make_op("a", (0,)),
            make_op("b", (0,), "data"),
            make_op("c", (0,)),
            make_op("d", (0, 1)),
            make_op("e", (1,), after=(1,)),
        ),
        TIMINGS,
    )
    assert graph.successors == [(2,), (4,), (3,), (4,), ()]
    assert graph.num_predecessors == [0, 0, 1, 1, 2]
    assert graph.ops_by_rank == [[0, 1, 2, 3], [3, 4]]
    assert graph.device_time == [1.0] * 5


def test_explicit_dependency_that_repeats_stream_order_is_counted_once():
    graph = build_op_graph(
        make_workload(make_op("a", (0,)), make_op("b", (0,), after=(0,))), TIMINGS
    )
    assert graph.num_predecessors == [0, 1]


def test_stream_order_adds_no_edges_while_each_op_already_waits_for_the_last():
    ops = make_workload(
        make_op("a", (0,)),
        make_op("send a", (0,), "data", after=(0,)),
        make_op("b", (0,), after=(1,)),
        make_op("send b", (0,), "data", after=(2,)),
        make_op("c", (0,)),  # overlaps that send
        make_op("send c", (0,), "data", after=(4,)),
    )
    successors = build_op_graph(ops, TIMINGS).successors
    assert successors == [(1,), (2,), (3, 4), (5,), (5,), ()]


@pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])
def test_op_can_wait_for_one_that_its_host_launches_later(engine):
    ops = make_workload(
        make_op("a", (0,), after=(1,)), make_op("b", (0,), "data"), make_op("c", (0,))
    )
    assert engine(build_op_graph(ops, TIMINGS)).end == [2.0, 1.0, 3.0]


@pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])
def test_ops_in_a_dependency_cycle_get_an_end_time_of_minus_one(engine):
    cycle = make_workload(make_op("a", (0,), after=(1,)), make_op("b", (1,), after=(0,)))
    assert engine(build_op_graph(cycle, TIMINGS)).end == [-1.0, -1.0]


@pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])
def test_blocking_receives_before_sends_deadlock(engine):
    # Each rank posts its blocking receive before the send that the other waits for.
    deadlocked = make_workload(
        make_op("receive 0", (0,), "send-forward", (3,), host_waits=True),
        make_op("send 0", (0,), "data"),
        make_op("receive 1", (1,), "send-forward", (1,), host_waits=True),
        make_op("send 1", (1,), "data"),
    )
    times = engine(build_op_graph(deadlocked, TIMINGS))
    assert times.end == [-1.0] * 4
    with pytest.raises(DeadlockError, match="4 ops can never start") as caught:
        raise_deadlock(deadlocked, times.end)
    assert str(caught.value).endswith("receive 0, send 0, receive 1, send 1")
