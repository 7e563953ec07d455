"""Without link contention, the analytical and the discrete-event engine give equal times."""

import pytest
from hypothesis import given, settings

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.paths import ROOT
from tests.samples.small_plans import make_small_plan, random_plans

EXAMPLE_PLAN_PATHS = [
    path for path in sorted((ROOT / "plans").glob("*.toml")) if "[model]" in path.read_text("utf-8")
]

# Both engines add the same durations, but in a different order.
RTOL = 1e-9


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=20)
def test_event_and_analytical_op_times_are_equal_without_link_contention(plan):
    job = build_job(freeze_plan(plan))
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    for expected, actual in zip(analytical.spans, event.spans, strict=True):
        assert (expected.op, expected.rank) == (actual.op, actual.rank)
        assert actual.start == pytest.approx(expected.start, rel=RTOL)
        assert actual.end == pytest.approx(expected.end, rel=RTOL)


@given(random_plans(max_degree=3, max_microbatches=3))
@settings(derandomize=True, deadline=None, max_examples=20)
def test_event_and_analytical_step_times_are_equal_with_every_rank_simulated(plan):
    job = build_job(freeze_plan(plan), is_folded=False)
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    assert event.step_time == pytest.approx(analytical.step_time, rel=RTOL)


@pytest.mark.parametrize("path", EXAMPLE_PLAN_PATHS, ids=lambda path: path.stem)
def test_example_plans_have_the_same_time_memory_and_bytes_in_both_engines(path):
    plan = Plan.load(path)
    pipeline = plan.parallelism.pipeline
    max_microbatches = pipeline * (1 if plan.cluster.has_graph else 2)  # more just repeat
    if not plan.simulates_workers and plan.num_microbatches > max_microbatches:
        global_batch = plan.batch.global_ * max_microbatches // plan.num_microbatches
        plan = plan.replace({"batch.global": global_batch})
    analytical = simulate(plan, engine="analytical").to_json()
    event = simulate(plan, engine="event").to_json()
    assert event["ledger"] == analytical["ledger"]
    assert event["memory"] == analytical["memory"]
    step_time = analytical["step_time_s"]
    if plan.cluster.has_graph:  # messages may contend for links
        assert event["step_time_s"] >= step_time * (1 - RTOL)
        return
    assert event["step_time_s"] == pytest.approx(step_time, rel=RTOL)
    for component, seconds in analytical["breakdown"].items():
        margin = RTOL * step_time
        assert event["breakdown"][component] == pytest.approx(seconds, abs=margin)


def test_single_gpu_step_is_the_sum_of_its_op_times():
    # One micro-batch on one GPU is a queue of kernels that waits only for the host.
    job = build_job(freeze_plan(make_small_plan(microbatches=1)))
    total_timing = None
    for op in job.workload.ops:
        timing = job.timings[op.sequence]
        total_timing = timing if total_timing is None else total_timing.followed_by(timing)
    assert simulate_timeline(job, "event").step_time >= total_timing.device_time
    blocking_ops = [op for op in job.workload.ops if op.blocks_host]
    host_time = sum(float(job.timings[op.sequence].end_if_idle) for op in blocking_ops)
    assert simulate_timeline(job, "event").step_time <= total_timing.end_if_idle + host_time
