"""Hand-checked op times of the analytical and event engines, and the event count."""

from math import inf

import pytest

from rehearsal.simulator.engines.clock import Clock, call_after, fire_now
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.timing.op_timing import kernel_timing
from tests.samples.small_plans import make_small_plan

for_each_engine = pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])


def run_ops(engine, *op_specs, num_ranks=1):
    """Simulate ops given as tuples on an engine; return their ready and end times."""
    sequences = [KernelSequence(str(i), "message", ()) for i in range(len(op_specs))]
    timings = {
        sequence: kernel_timing(device_time, host_time)
        for sequence, (_, _, device_time, host_time, _, _) in zip(sequences, op_specs, strict=True)
    }
    ops = tuple(
        Op(str(i), op_ranks, stream, sequence, after, blocks_host)
        for i, (sequence, (op_ranks, stream, _, _, after, blocks_host)) in enumerate(
            zip(sequences, op_specs, strict=True)
        )
    )
    sim_ranks = tuple(SimulatedRank(0, rank, 0, 1) for rank in range(num_ranks))
    op_times = engine(build_op_graph(Workload(sim_ranks, ops), timings))
    return op_times.ready, op_times.end


@for_each_engine
def test_launch_bound_ops_wait_for_the_host(engine):
    kernels = [((0,), "compute", 1.0, 3.0, (), False)] * 3
    assert run_ops(engine, *kernels) == ([0.0, 4.0, 7.0], [4.0, 7.0, 10.0])


@for_each_engine
def test_device_bound_ops_hide_the_launch_time(engine):
    kernels = [((0,), "compute", 3.0, 1.0, (), False)] * 3
    assert run_ops(engine, *kernels) == ([0.0, 4.0, 7.0], [4.0, 7.0, 10.0])


@for_each_engine
def test_ops_on_different_streams_run_concurrently(engine):
    assert run_ops(
        engine,
        ((0,), "compute", 5.0, 0.0, (), False),
        ((0,), "data", 4.0, 0.0, (), False),
        ((0,), "compute", 1.0, 0.0, (1,), False),
    ) == ([0.0, 0.0, 5.0], [5.0, 4.0, 6.0])


@for_each_engine
def test_host_blocking_op_adds_its_launch_time_to_its_end_time(engine):
    # Non-blocking, it is launched in advance: 5 + 1. Blocking: 5 + 2 + 1.
    first_op = ((0,), "compute", 5.0, 0.0, (), False)
    assert run_ops(engine, first_op, ((0,), "compute", 1.0, 2.0, (), False))[1] == [5.0, 6.0]
    assert run_ops(engine, first_op, ((0,), "compute", 1.0, 2.0, (), True))[1] == [5.0, 8.0]


@for_each_engine
def test_op_after_a_blocking_op_is_ready_but_launched_late(engine):
    assert run_ops(
        engine,
        ((0,), "compute", 5.0, 0.0, (), False),
        ((0,), "compute", 1.0, 2.0, (), True),
        ((0,), "data", 1.0, 1.0, (), False),
    ) == ([0.0, 5.0, 0.0], [5.0, 8.0, 9.0])


@for_each_engine
def test_multi_rank_op_starts_with_the_last_rank(engine):
    assert run_ops(
        engine,
        ((0,), "compute", 2.0, 0.0, (), False),
        ((1,), "compute", 7.0, 0.0, (), False),
        ((0, 1), "compute", 1.0, 0.0, (), False),
        ((0,), "compute", 1.0, 0.0, (), False),
        num_ranks=2,
    ) == ([0.0, 0.0, 7.0, 8.0], [2.0, 7.0, 8.0, 9.0])


@pytest.mark.parametrize("is_folded", [True, False])
def test_event_engine_creates_one_simpy_event_per_op(monkeypatch, is_folded):
    job = build_job(
        freeze_plan(make_small_plan(tensor=2, pipeline=2, data=2, overlap=True)),
        is_folded=is_folded,
    )
    event_times = []

    def run_step_by_step(clock):
        while clock.peek() < inf:
            clock.step()
            event_times.append(clock.now)

    monkeypatch.setattr(Clock, "run_all", run_step_by_step)
    times = simulate_events(build_op_graph(job.workload, job.timings))
    assert event_times == sorted(times.end)


def test_callbacks_and_simpy_events_run_in_scheduling_order():
    clock, order = Clock(), []
    clock.call(1.0, order.append, "call")
    clock.timeout(1.0).callbacks.append(lambda _: order.append("timeout"))
    clock.call_at(1.0, order.append, "call_at")
    clock.call(0.5, order.append, "earlier")
    clock.run()
    assert order == ["earlier", "call", "timeout", "call_at"]


def test_run_steps_stops_at_its_limit_and_at_its_event():
    clock, seen = Clock(), []
    for time in (1, 2, 3, 5):
        clock.call(time, seen.append, time)
    until = clock.timeout(4)
    assert (clock.run_steps(2, until), seen) == (False, [1, 2])
    assert (clock.run_steps(9, until), seen, clock.now) == (True, [1, 2, 3], 4)


def test_an_exception_in_a_process_ends_the_simulation():
    def fail(clock):
        yield clock.timeout(1)
        raise KeyError("in the process")

    clock = Clock()
    clock.process(fail(clock))
    with pytest.raises(KeyError, match="in the process"):
        clock.run_steps(9, clock.timeout(2))


def test_call_after_waits_only_for_an_event_that_has_not_fired():
    event, seen = Clock().event(), []
    call_after(event, lambda fired: seen.append(fired.value))
    call_after(None, lambda _: seen.append("no event"))
    fire_now(event, "value")
    call_after(event, lambda _: seen.append("late"))
    assert seen == ["no event", "value", "late"]


def test_call_at_does_not_round_the_time():
    now, time = 0.2, 0.9
    assert now + (time - now) != time
    clock, seen = Clock(now), []
    clock.call_at(time, lambda _: seen.append(clock.now), None)
    clock.run()
    assert seen == [time]
