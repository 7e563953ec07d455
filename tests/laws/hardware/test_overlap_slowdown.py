"""Concurrent communication slows compute kernels: worked examples and invariants."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import KernelSequence, Op, SimulatedRank, Workload
from rehearsal.simulator.timing.op_timing import kernel_timing, message_timing
from tests.samples.small_plans import (
    make_networked_plan,
    make_small_plan,
    profile_with_slowdown,
    random_parallel_options,
    random_plans,
)

ENGINES = pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])
RTOL = 1e-9  # sums in another order, and a fixed point to 1e-13 of the step
durations = st.floats(0.01, 10.0)
slowdowns = st.floats(0.0, 3.0)


def job_with_slowdown(plan, slowdown, *, is_folded=True, **overrides):
    profile = profile_with_slowdown(plan, slowdown, **overrides)
    return build_job(freeze_plan(plan, profile), is_folded=is_folded)


def run_ops(engine, slowdown, *op_specs):
    """Return the times of ops given as `([rank,] stream, timing, deps)`."""
    sequences = [KernelSequence(str(i), "message", ()) for i in range(len(op_specs))]
    ranked_specs = [op_spec if len(op_spec) == 4 else (0, *op_spec) for op_spec in op_specs]
    timings = {
        sequence: op_spec[2] for sequence, op_spec in zip(sequences, ranked_specs, strict=True)
    }
    ops = tuple(
        Op(str(i), (rank,), stream, sequence, deps, False)
        for i, (sequence, (rank, stream, _, deps)) in enumerate(
            zip(sequences, ranked_specs, strict=True)
        )
    )
    sim_ranks = tuple(SimulatedRank(0, rank, 0, 1) for rank in range(3))
    return engine(build_op_graph(Workload(sim_ranks, ops), timings, slowdown))


@ENGINES
@given(c=durations, m=durations, slowdown=slowdowns)
@settings(derandomize=True, deadline=None, max_examples=25)
def test_kernel_overlapping_one_message_ends_at_the_closed_form_time(engine, c, m, slowdown):
    # Both start at 0, and the kernel runs at 1 / (1 + k) until the message ends. It finishes at c
    # (1 + k) if that is before m. Otherwise c - m / (1 + k) remains at m. In both cases it ends at
    # c + min(m, c (1 + k)) k / (1 + k).
    op_specs = (("data", message_timing(m, 0.0), ()), ("compute", kernel_timing(c, 0.0), ()))
    op_times = run_ops(engine, slowdown, *op_specs)
    lost_fraction = slowdown / (1 + slowdown)
    end = c + min(m, c * (1 + slowdown)) * lost_fraction
    assert pytest.approx([m, end], rel=RTOL) == op_times.end
    assert op_times.overlap_delay.get(1, 0.0) == pytest.approx(end - c, abs=1e-12)
    overlapped = message_timing(m, 0.0).overlapped_with(kernel_timing(c, 0.0), slowdown)
    assert overlapped.device_time == pytest.approx(max(m, c + m * lost_fraction), rel=RTOL)
    assert overlapped.device_time == pytest.approx(max(m, end), rel=RTOL)


@ENGINES
def test_two_concurrent_messages_slow_a_kernel_no_more_than_one_does(engine):
    # The 4 s kernel overlaps messages during [0, 3]: 1.5 s are done, 2.5 s remain.
    sends = [("data", message_timing(2.0, 0.0), ()), ("tensor", message_timing(3.0, 0.0), ())]
    op_times = run_ops(engine, 1.0, *sends, ("compute", kernel_timing(4.0, 0.0), ()))
    assert op_times.end == [2.0, 3.0, 5.5]


@ENGINES
def test_message_slows_only_the_overlapped_part_of_a_kernel(engine):
    # The message runs in [1, 3], in which the second kernel, of 5 s from 1, does 1 s.
    op_times = run_ops(
        engine,
        1.0,
        ("compute", kernel_timing(1.0, 0.0), ()),
        ("data", message_timing(2.0, 0.0), (0,)),
        ("compute", kernel_timing(5.0, 0.0), ()),
    )
    assert op_times.end == [1.0, 3.0, 7.0]


@ENGINES
def test_messages_on_the_compute_stream_slow_no_kernels(engine):
    op_specs = [("compute", message_timing(2.0, 0.0), ()), ("compute", kernel_timing(4.0, 0.0), ())]
    assert run_ops(engine, 1.0, *op_specs).end == [2.0, 6.0]


@ENGINES
def test_overlap_slowdown_does_not_delay_launch_bound_kernels(engine):
    # Ten kernels of 1 s, launched every 3 s, end at 31. At half the rate they take 20 s in total,
    # so the host is still the bottleneck.
    kernels = kernel_timing(1.0, 3.0).repeat(10)
    op_specs = (("data", message_timing(40.0, 0.0), ()), ("compute", kernels, ()))
    assert run_ops(engine, 1.0, *op_specs).end == [40.0, 31.0]


@ENGINES
def test_kernels_that_already_overlap_a_message_are_not_slowed_twice(engine):
    # 4 s of kernels overlap a 2 s message: 1 s is done at 2, and 3 s remain. Another 5 s message
    # slows those 3 of the 5 s evenly, to the rate 1 / 1.6: 3.125 s done.
    inline_overlap = message_timing(2.0, 0.0).overlapped_with(kernel_timing(4.0, 0.0), 1.0)
    assert (
        inline_overlap.device_time,
        inline_overlap.compute_time,
        inline_overlap.overlapped_time,
    ) == (5.0, 4.0, 1.0)
    op_specs = (("data", message_timing(5.0, 0.0), ()), ("compute", inline_overlap, ()))
    assert pytest.approx([5.0, 5.0 + 5.0 - 3.125]) == run_ops(engine, 1.0, *op_specs).end


@given(random_plans(), st.floats(0.01, 3.0), st.booleans())
@settings(derandomize=True, deadline=None, max_examples=25)
def test_op_end_times_with_overlap_slowdown_are_equal_in_both_engines(plan, slowdown, has_host):
    host_overheads = ("host_forward", "host_backward", "host_message", "host_pass")
    job = job_with_slowdown(
        plan, slowdown, **({} if has_host else dict.fromkeys(host_overheads, 0.0))
    )
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    margin = RTOL * analytical.step_time
    for expected, actual in zip(analytical.spans, event.spans, strict=True):
        assert actual.end == pytest.approx(expected.end, abs=margin)
        assert actual.communication == pytest.approx(expected.communication, abs=margin)


@given(random_plans(max_degree=2, max_microbatches=3), st.floats(0.01, 1.0))
@settings(derandomize=True, deadline=None, max_examples=15)
def test_step_time_with_slowdown_is_equal_in_both_engines_with_every_rank_simulated(plan, slowdown):
    job = job_with_slowdown(plan, slowdown, is_folded=False)
    expected, actual = (
        simulate_timeline(job, "analytical").step_time,
        simulate_timeline(job, "event").step_time,
    )
    assert actual == pytest.approx(expected, rel=RTOL)


@given(random_plans(), st.floats(0.0, 3.0))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_overlap_slowdown_never_makes_a_step_faster_than_none(plan, slowdown):
    # No op is faster than alone, and the path is monotone in every op's time.
    baseline, with_slowdown = (
        simulate_timeline(job_with_slowdown(plan, k), "analytical") for k in (0.0, slowdown)
    )
    assert with_slowdown.step_time >= baseline.step_time * (1 - RTOL)


@ENGINES
def test_larger_overlap_slowdown_can_shorten_a_step_through_a_scheduling_anomaly(engine):
    # This is a scheduling anomaly. Rank 1's kernel overlaps a message for 2 s and ends at 3 + 2 k /
    # (1 + k), when rank 0 starts to send. With k = 0.1 that is at 35 / 11, during rank 0's kernel
    # in [3, 4], which rank 2 waits for. With k = 1 it is at 4, after that kernel, so rank 2 starts
    # 0.1 (4 - 35 / 11) earlier.
    op_specs = (
        (0, "compute", kernel_timing(3.0, 0.0), ()),
        (1, "data", message_timing(2.0, 0.0), ()),
        (1, "compute", kernel_timing(3.0, 0.0), ()),
        (0, "compute", kernel_timing(1.0, 0.0), (0,)),
        (0, "data", message_timing(5.0, 0.0), (2,)),
        (2, "compute", kernel_timing(10.0, 0.0), (3,)),
    )
    ends = [max(run_ops(engine, k, *op_specs).end) for k in (0.0, 0.1, 1.0)]
    assert pytest.approx([14.0, 14.0 + 0.1 * (4 - 35 / 11), 14.0]) == ends


@given(random_parallel_options(), st.floats(0.05, 1.0))
@settings(derandomize=True, deadline=None, max_examples=15)
def test_step_time_with_slowdown_is_equal_in_both_engines_on_an_uncontended_ring(options, slowdown):
    # The all-reduces run on one stream, so they never contend.
    pure_dp = {"tensor": 1, "pipeline": 1, "data": options["data"] + 1}
    plan = make_networked_plan("ring", **(options | pure_dp | {"sequence": False}))
    job = job_with_slowdown(plan, slowdown)
    expected, actual = (
        simulate_timeline(job, "analytical").step_time,
        simulate_timeline(job, "event").step_time,
    )
    assert actual == pytest.approx(expected, rel=RTOL)


def test_slowdown_counts_as_exposed_communication_not_compute():
    sizes = {"layers": 4, "hidden": 2048, "length": 512}
    plan = make_small_plan(data=3, overlap=True, bucket="2 MB", **sizes)
    baseline, with_slowdown = (
        simulate(plan, profile=profile_with_slowdown(plan, k)) for k in (0.0, 0.5)
    )
    assert with_slowdown.breakdown.total == pytest.approx(with_slowdown.step_time_s, rel=1e-12)
    assert baseline.breakdown.compute_s == with_slowdown.breakdown.compute_s
    exposed_time = with_slowdown.breakdown.exposed_communication_s
    assert exposed_time > baseline.breakdown.exposed_communication_s
    assert baseline.ledger == with_slowdown.ledger
