"""Op timelines respect stream order and dependencies, and add up to the step time."""

from collections import defaultdict
from dataclasses import asdict
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import compute_breakdown
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import random_plans

ENGINES = st.sampled_from(["analytical", "event"])


@given(random_plans(), ENGINES)
@settings(derandomize=True, deadline=None, max_examples=30)
def test_breakdown_sums_to_the_step_time(plan, engine):
    result = simulate(plan, engine=engine)
    components = asdict(result.breakdown)
    margin = 1e-9 * result.step_time_s
    assert result.breakdown.total == pytest.approx(result.step_time_s, rel=1e-12)
    assert min(components.values()) >= -margin
    # A GPU is either idle or busy, so no time is unexplained.
    assert components["other_s"] == pytest.approx(0, abs=margin)


@given(random_plans(), ENGINES)
@settings(derandomize=True, deadline=None, max_examples=20)
def test_compute_time_is_the_mean_kernel_time_of_all_gpus(plan, engine):
    job = build_job(freeze_plan(plan))
    step_breakdown = compute_breakdown(simulate_timeline(job, engine))
    sim_ranks = job.workload.sim_ranks
    total_compute_time = sum(
        float(job.timings[op.sequence].compute_time) * sim_ranks[rank].multiplicity
        for op in job.workload.ops
        for rank in op.ranks
        if op.stream == "compute"
    )
    assert step_breakdown.compute_s == pytest.approx(total_compute_time / plan.world_size, rel=1e-9)


@given(random_plans(max_degree=3), ENGINES, st.booleans())
@settings(derandomize=True, deadline=None, max_examples=30)
def test_ops_on_one_stream_never_overlap_in_time(plan, engine, is_folded):
    timeline = simulate_timeline(build_job(freeze_plan(plan), is_folded=is_folded), engine)
    spans_by_stream = defaultdict(list)
    for span in timeline.spans:
        spans_by_stream[span.rank, span.stream].append(span)
    for spans in spans_by_stream.values():
        for before, after in pairwise(spans):
            assert before.start <= before.end <= after.start <= after.end


@given(random_plans(max_degree=3), ENGINES, st.booleans())
@settings(derandomize=True, deadline=None, max_examples=30)
def test_no_op_starts_before_its_dependencies_end(plan, engine, is_folded):
    job = build_job(freeze_plan(plan), is_folded=is_folded)
    timeline = simulate_timeline(job, engine)
    end_by_op = {id(span.op): span.end for span in timeline.spans}
    for span in timeline.spans:
        for dep in span.op.dependencies:
            assert end_by_op[id(job.workload.ops[dep])] <= span.start


@given(random_plans(), ENGINES)
@settings(derandomize=True, deadline=None, max_examples=20)
def test_no_op_is_shorter_than_its_compute_plus_communication_time(plan, engine):
    timeline = simulate_timeline(build_job(freeze_plan(plan)), engine)
    for span in timeline.spans:
        busy_time = span.compute + span.communication
        assert span.end - span.start >= busy_time - 1e-9 * timeline.step_time
    assert timeline.step_time == max(span.end for span in timeline.spans)
