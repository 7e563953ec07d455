"""The graph that both engines read, and what happens when it has a cycle."""

import pytest

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.graph import DeadlockError, build_graph, raise_deadlock
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.pricing.price import kernel
from rehearsal.simulator.primitives.workload import Body, Op, Role, Workload

BODY = Body("body", "message", ())
PRICES = {BODY: kernel(1.0, 0.0)}
TWO_RANKS = (Role(0, 0, 0, 1), Role(0, 1, 0, 1))


def op(name, ranks, stream="compute", after=(), *, host_waits=False):
    return Op(name, ranks, stream, BODY, after, host_waits)


def workload(*ops):
    return Workload(TWO_RANKS, ops)


def test_streams_become_edges():
    graph = build_graph(
        workload(
            op("a", (0,)),
            op("b", (0,), "data"),
            op("c", (0,)),
            op("d", (0, 1)),
            op("e", (1,), after=(1,)),
        ),
        PRICES,
    )
    assert graph.successors == [(2,), (4,), (3,), (4,), ()]
    assert graph.num_before == [0, 0, 1, 1, 2]
    assert graph.programs == [[0, 1, 2, 3], [3, 4]]
    assert graph.busy == [1.0] * 5


def test_an_edge_that_is_there_twice_counts_once():
    graph = build_graph(workload(op("a", (0,)), op("b", (0,), after=(0,))), PRICES)
    assert graph.num_before == [0, 1]


def test_stream_order_needs_edges_only_once_an_op_overlaps_the_one_before():
    ops = workload(
        op("a", (0,)),
        op("send a", (0,), "data", after=(0,)),
        op("b", (0,), after=(1,)),
        op("send b", (0,), "data", after=(2,)),
        op("c", (0,)),  # beside that send
        op("send c", (0,), "data", after=(4,)),
    )
    successors = build_graph(ops, PRICES).successors
    assert successors == [(1,), (2,), (3, 4), (5,), (5,), ()]


@pytest.mark.parametrize("engine", [longest_path, simulate_events])
def test_an_op_may_wait_for_one_that_its_host_issues_later(engine):
    ops = workload(op("a", (0,), after=(1,)), op("b", (0,), "data"), op("c", (0,)))
    assert engine(build_graph(ops, PRICES)).end == [2.0, 1.0, 3.0]


@pytest.mark.parametrize("engine", [longest_path, simulate_events])
def test_what_waits_for_itself_never_ends(engine):
    cycle = workload(op("a", (0,), after=(1,)), op("b", (1,), after=(0,)))
    assert engine(build_graph(cycle, PRICES)).end == [-1.0, -1.0]


@pytest.mark.parametrize("engine", [longest_path, simulate_events])
def test_two_hosts_that_wait_for_each_other_deadlock(engine):
    # Each rank posts its blocking receive before the send that the other waits for.
    stuck = workload(
        op("receive 0", (0,), "send-forward", (3,), host_waits=True),
        op("send 0", (0,), "data"),
        op("receive 1", (1,), "send-forward", (1,), host_waits=True),
        op("send 1", (1,), "data"),
    )
    times = engine(build_graph(stuck, PRICES))
    assert times.end == [-1.0] * 4
    with pytest.raises(DeadlockError, match="4 ops can never start") as caught:
        raise_deadlock(stuck, times.end)
    assert str(caught.value).endswith("receive 0, send 0, receive 1, send 1")
