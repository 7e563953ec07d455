"""Both simulation engines give the same op end times as a brute-force reference."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.timing.op_timing import kernel_timing
from tests.oracles.reference_engine import simulate_reference
from tests.samples.small_plans import random_plans

STREAMS = ["compute", "data", "send-forward"]
durations = st.integers(0, 40).map(lambda quarter: quarter / 4)


@st.composite
def random_workloads(draw, *, may_deadlock=False):
    """Draw a workload of ops on up to three ranks and several streams, with their timings.

    Dependencies point to earlier ops, or with `may_deadlock` to any op.
    """
    num_ranks = draw(st.integers(1, 3))
    num_ops = draw(st.integers(1, 12))
    sequences = [KernelSequence(f"body {i}", "message", ()) for i in range(draw(st.integers(1, 4)))]
    timings = {sequence: draw(random_timings()) for sequence in sequences}
    ops = []
    for i in range(num_ops):
        candidate_deps = st.sampled_from([j for j in range(num_ops) if j < i or may_deadlock])
        ranks = st.sets(st.integers(0, num_ranks - 1), min_size=1)
        deps = draw(st.sets(candidate_deps, max_size=3)) if i or may_deadlock else set()
        ops.append(
            Op(
                f"op {i}",
                tuple(sorted(draw(ranks))),
                draw(st.sampled_from(STREAMS)),
                draw(st.sampled_from(sequences)),
                tuple(sorted(deps - {i})),
                draw(st.booleans()),
            )
        )
    sim_ranks = tuple(SimulatedRank(0, rank, 0, 1) for rank in range(num_ranks))
    return Workload(sim_ranks, tuple(ops)), timings


@st.composite
def random_timings(draw):
    """Draw the timing of one to three consecutive kernels."""
    kernels = draw(st.lists(st.builds(kernel_timing, durations, durations), min_size=1, max_size=3))
    total = kernels[0]
    for timing in kernels[1:]:
        total = total.followed_by(timing)
    return total


def run_all_engines(workload, timings):
    graph = build_op_graph(workload, timings)
    never_runs = -1.0
    reference_ends = [
        never_runs if end is None else end for end in simulate_reference(workload, timings)
    ]
    return reference_ends, compute_longest_path(graph).end, simulate_events(graph).end


def assert_end_times_equal(reference_ends, longest_path_ends, event_ends):
    # The three add the same numbers in different orders.
    assert longest_path_ends == pytest.approx(reference_ends, rel=1e-9)
    assert event_ends == pytest.approx(reference_ends, rel=1e-9)


@given(random_workloads())
@settings(max_examples=400)
def test_op_end_times_equal_the_reference_engine_on_random_workloads(case):
    reference_ends, longest_path_ends, event_ends = run_all_engines(*case)
    assert min(reference_ends) >= 0
    assert_end_times_equal(reference_ends, longest_path_ends, event_ends)


@given(random_workloads(may_deadlock=True))
@settings(max_examples=400)
def test_engines_deadlock_where_the_reference_does(case):
    assert_end_times_equal(*run_all_engines(*case))


@given(random_workloads())
@settings(derandomize=True, deadline=None, max_examples=100)
def test_analytical_and_event_engines_give_the_same_op_ready_times(case):
    graph = build_op_graph(*case)
    longest_path_ready, event_ready = (
        compute_longest_path(graph).ready,
        simulate_events(graph).ready,
    )
    assert event_ready == pytest.approx(longest_path_ready, rel=1e-9)


@given(random_plans(max_degree=3, max_microbatches=3), st.booleans())
@settings(derandomize=True, deadline=None, max_examples=60)
def test_op_end_times_equal_the_reference_engine_on_random_plans(plan, is_folded):
    is_small = plan.world_size <= 4 and plan.num_microbatches <= 2
    job = build_job(freeze_plan(plan), is_folded=is_folded or not is_small)
    assert_end_times_equal(*run_all_engines(job.workload, job.timings))


def test_reference_engine_gives_the_hand_computed_end_times_on_two_ranks():
    # Each rank runs a 3 s kernel, launched in 1 s on rank 0 and in 3 s on rank 1. They finish at 4
    # and 6. A joint op of 2 s with no launch time follows.
    fast, slow = KernelSequence("fast", "message", ()), KernelSequence("slow", "message", ())
    joint = KernelSequence("both", "message", ())
    timings = {
        fast: kernel_timing(3.0, 1.0),
        slow: kernel_timing(3.0, 3.0),
        joint: kernel_timing(2.0, 0.0),
    }
    ops = (
        Op("a", (0,), "compute", fast, (), False),
        Op("b", (1,), "compute", slow, (), False),
        Op("c", (0, 1), "compute", joint, (), False),
        Op("d", (0,), "compute", fast, (), False),
        Op("e", (1,), "data", fast, (), True),
        Op("f", (1,), "compute", fast, (2,), True),
    )
    workload = Workload((SimulatedRank(0, 0, 0, 1), SimulatedRank(0, 1, 0, 1)), ops)
    # c waits for both: 6 + 2 = 8; d is issued long before: 8 + 3 = 11; e is on a
    # stream of its own and starts when the host is free, 3: 3 + (1 + 3) = 7; the
    # host of f waits for c: 8 + (1 + 3) = 12.
    assert simulate_reference(workload, timings) == [4.0, 6.0, 8.0, 11.0, 7.0, 12.0]
