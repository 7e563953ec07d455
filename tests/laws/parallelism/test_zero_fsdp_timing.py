"""The step time of ZeRO and FSDP, and when their all-gathers and reductions run."""

import tomllib
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import compute_breakdown
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job, build_job_graph
from tests.laws.engines.test_rank_symmetry import assert_one_rank_per_stage_matches_all_ranks
from tests.oracles.reference_engine import simulate_reference
from tests.samples.small_plans import RECOMPUTE_MODES, make_small_plan, profile_with_slowdown

RTOL = 1e-9


@st.composite
def sharded_plans(draw):
    """Draw plans of all ZeRO stages, with pipeline, tensor parallelism and HSDP."""
    tensor, pipeline = draw(st.sampled_from([1, 2])), draw(st.integers(1, 3))
    data, shard = draw(st.sampled_from([(2, 2), (3, 3), (4, 2), (4, 1), (6, 2)]))
    multi_stage_schedules = ["interleaved", "zb-h1", "zb-v", "dualpipe"]
    schedule = draw(st.sampled_from(["1f1b", "gpipe"] + multi_stage_schedules * (pipeline > 1)))
    if schedule == "dualpipe":
        pipeline = 2
    is_interleaved = schedule == "interleaved"
    microbatches = draw(st.integers(1, 4))
    if is_interleaved or schedule in {"zb-v", "dualpipe"}:
        microbatches = 2 * pipeline
    plan = make_small_plan(
        tensor=tensor,
        pipeline=pipeline,
        data=data,
        schedule=schedule,
        chunks=2 if is_interleaved else 1,
        microbatches=microbatches,
        layers=pipeline * 2 * draw(st.integers(1, 2)),
        hidden=draw(st.sampled_from([64, 1024])),
        length=draw(st.sampled_from([16, 512])),
        sequence=tensor > 1 and draw(st.booleans()),
        recompute=draw(st.sampled_from(RECOMPUTE_MODES)),
        overlap=draw(st.booleans()),
        bucket=draw(st.sampled_from(["40 kB", "2 MB"])),
        per_node=draw(st.sampled_from([1, tensor * data])),
    )
    zero = draw(st.integers(1, 3))
    layer_rule: dict = {"match": "block", "blocks": draw(st.sampled_from(["::2", "1:"]))}
    layer_rule["zero"] = draw(st.integers(0, zero))
    if layer_rule["zero"] == 3:
        layer_rule["reshard"] = draw(st.booleans())
    return plan.replace(
        {
            "parallelism.zero": zero,
            "parallelism.shard": shard,
            "parallelism.prefetch": draw(st.integers(0, 3)) if zero == 3 else 1,
            "parallelism.reshard": zero < 3 or draw(st.booleans()),
            "parallelism.overlap_gather": zero < 3 and draw(st.booleans()),
            "parallelism.reduce_each": zero > 1 and draw(st.booleans()),
            "parallelism.layers": [layer_rule] if draw(st.booleans()) else [],
        }
    )


@given(sharded_plans())
@settings(derandomize=True, deadline=None, max_examples=40, database=None)
def test_zero_op_times_are_equal_in_the_event_and_analytical_engines(plan):
    job = build_job(freeze_plan(plan))
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    for expected, actual in zip(analytical.spans, event.spans, strict=True):
        assert actual.start == pytest.approx(expected.start, rel=RTOL)
        assert actual.end == pytest.approx(expected.end, rel=RTOL)


@given(sharded_plans())
@settings(derandomize=True, deadline=None, max_examples=25, database=None)
def test_zero_step_time_matches_the_reference_simulator(plan):
    job = build_job(freeze_plan(plan, profile_with_slowdown(plan)))
    ends = simulate_reference(job.workload, job.timings)
    # The reference gives each message a NIC of its own.
    step_time = max(simulate_events(build_job_graph(job)).end)
    assert step_time == pytest.approx(max(ends), rel=RTOL)


@given(sharded_plans())
@settings(derandomize=True, deadline=None, max_examples=25, database=None)
def test_zero_time_and_bytes_are_unchanged_when_every_rank_is_simulated(plan):
    assert_one_rank_per_stage_matches_all_ranks(plan)


@given(sharded_plans())
@settings(derandomize=True, deadline=None, max_examples=30, database=None)
def test_sharded_plan_survives_a_toml_round_trip(plan):
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def stream_spans(plan, stream):
    """Return the start and end of each op on one stream of the first rank, in order."""
    spans = simulate_timeline(build_job(freeze_plan(plan)), "event").spans
    return [span for span in spans if span.rank == 0 and span.stream == stream]


def make_fsdp_plan(**changes):
    """Build FSDP of 6 blocks on 8 nodes, whose all-gathers outlast their kernels."""
    plan = make_small_plan(data=8, layers=6, microbatches=1, hidden=1024, per_node=1)
    keys = {f"parallelism.{key}": value for key, value in changes.items()}
    return plan.replace({"parallelism.zero": 3, **keys})


@pytest.mark.parametrize("prefetch", [0, 1, 2])
def test_all_gathers_respect_the_prefetch_depth(prefetch):
    # Every segment has an all-gather, except three of the root unit, which stays gathered: the
    # head's forward and backward, and the embedding's backward.
    plan = make_fsdp_plan(prefetch=prefetch)
    compute_spans = [span for span in stream_spans(plan, "compute") if span.op.name[1] in "FB"]
    gathers = stream_spans(plan, "gather")
    ends = {id(span.op): span.end for span in compute_spans}
    assert len(compute_spans) == 2 * 8
    assert len(gathers) == 1 + 2 * 6
    gathering_indices = [*range(7), *range(9, 15)]
    for index, gather in zip(gathering_indices, gathers, strict=True):
        assert gather.end <= compute_spans[index].start + 1e-12
        if index > prefetch:
            blocking_span = compute_spans[index - prefetch - 1]
            assert gather.start >= ends[id(blocking_span.op)] - 1e-12


def test_prefetching_all_gathers_shortens_the_fsdp_step():
    no_prefetch, with_prefetch = (
        simulate_timeline(build_job(freeze_plan(make_fsdp_plan(prefetch=k))), "event")
        for k in (0, 1)
    )
    assert with_prefetch.step_time < no_prefetch.step_time


def test_all_gathers_and_reductions_are_serialized_on_one_communicator():
    plan = make_fsdp_plan()
    collectives = [*stream_spans(plan, "gather"), *stream_spans(plan, "reduce")]
    collectives.sort(key=lambda span: (span.start, span.end))
    for earlier, later in pairwise(collectives):
        assert later.start >= earlier.end - 1e-12


def test_compute_bound_fsdp_exposes_only_the_first_and_last_collectives():
    # Exposed in the forward pass: the root's all-gather, and the first block's beyond the embedding
    # kernels, which the host issues first. In the backward pass: the first all-gather beyond the
    # head's kernels, the last two reductions beyond the embedding's kernels, and the gradient norm.
    plan = make_small_plan(
        data=8, layers=6, microbatches=1, micro=8, hidden=2048, length=512, overlap=True
    ).replace({"parallelism.zero": 3})
    job = build_job(freeze_plan(plan, profile_with_slowdown(plan)))
    timing_by_name = {op.sequence.name: job.timings[op.sequence] for op in job.workload.ops}
    passes = [op for op in job.workload.ops if op.stream == "compute"]
    embedding_forward, head_backward, embedding_backward = (
        job.timings[passes[index].sequence] for index in (0, 8, 15)
    )
    block_gather = timing_by_name["gather block"]
    exposed = (
        timing_by_name["gather root"].device_time  # its launch is host time
        + (embedding_forward.host_time + block_gather.end_if_idle - embedding_forward.end_if_idle)
        + (block_gather.device_time - head_backward.device_time)
        + (timing_by_name["reduce-scatter block"].device_time - embedding_backward.device_time)
        + timing_by_name["reduce-scatter root"].device_time
        + timing_by_name["sharded gradient norm"].device_time
    )
    step_breakdown = compute_breakdown(simulate_timeline(job, "event"))
    assert step_breakdown.exposed_communication_s == pytest.approx(exposed, rel=RTOL)


def test_overlapping_the_parameter_all_gather_shortens_the_step():
    plan = make_small_plan(data=8, layers=6, hidden=1024, per_node=1, overlap=True)
    blocking = plan.replace({"parallelism.zero": 1})
    overlapped = blocking.replace({"parallelism.overlap_gather": True})
    step_times = [
        simulate_timeline(build_job(freeze_plan(variant)), "event").step_time
        for variant in (overlapped, blocking)
    ]
    assert step_times[0] < step_times[1]


def test_zero3_with_one_replica_keeps_the_step_time():
    plan = make_small_plan(pipeline=2, microbatches=2)
    zero3_job = build_job(freeze_plan(plan.replace({"parallelism.zero": 3})))
    assert (
        simulate_timeline(zero3_job, "event").step_time
        == simulate_timeline(build_job(freeze_plan(plan)), "event").step_time
    )


@pytest.mark.parametrize("prefetch", [0, 2])
@pytest.mark.parametrize("recompute", RECOMPUTE_MODES)
def test_per_weight_all_gathers_are_slower_than_per_layer_and_equal_in_both_engines(
    prefetch, recompute
):
    plan = make_small_plan(data=4, layers=3, hidden=1024, length=512, recompute=recompute)
    keys = {"zero": 3, "gather": "weight", "prefetch": prefetch}
    job = build_job(freeze_plan(plan.replace({f"parallelism.{k}": v for k, v in keys.items()})))
    assert simulate_timeline(job, "analytical").step_time == pytest.approx(
        simulate_timeline(job, "event").step_time, rel=RTOL
    )
    by_layer = build_job(freeze_plan(plan.replace({"parallelism.zero": 3})))
    assert (
        simulate_timeline(job, "event").step_time > simulate_timeline(by_layer, "event").step_time
    )
