"""Overlapped forward and backward passes: worked examples and invariants."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.api import simulate as predict
from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.overlapped_passes import (
    OverlappedPass,
    PassChunker,
    emit_overlapped_pair,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import (
    build_comm_table,
    compute_breakdown,
)
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import MeasuredKernels, Message, SimulatedRank
from tests.oracles.reference_engine import simulate_reference
from tests.samples.cp_ep_plans import MOE_KEYS, make_cp_ep_plan
from tests.samples.small_plans import profile_with_slowdown

ENGINES = pytest.mark.parametrize("engine", [compute_longest_path, simulate_events])
RTOL = 1e-9  # sums in another order
HOST_OVERHEADS = ("host_forward", "host_backward", "host_message", "host_pass", "host_step")
HOST_OVERHEADS += ("host_collective", "host_moe", "host_gemm", "host_narrow_gemm")
durations = st.floats(0.01, 10.0)


def kernels(time):
    return MeasuredKernels("kernels", time)


def message(time):
    return Message("message", "all-to-all", "expert", 1.0, time=time)


def build_overlapped_pair(forward, backward):
    """Overlap a forward and a backward pass; return its ops, timings and finishing order.

    `forward` is a list of items, and `backward` a list of (dgrad, wgrad) pairs.
    """
    chunkers = PassChunker("forward"), PassChunker("backward")
    chunkers[0].add(forward)
    chunkers[1].add_gradients(backward)
    emitter = OpEmitter()
    passes = (
        OverlappedPass(Action(0, kind, microbatch), (), chunker.finish())
        for microbatch, (kind, chunker) in enumerate(zip("FB", chunkers, strict=True))
    )
    finished = list(emit_overlapped_pair(emitter, 0, *passes, host_waits=False))
    workload = emitter.resolve((SimulatedRank(0, 0, 0, 1),))
    cost_model = build_job(freeze_plan(make_cp_ep_plan())).cost_model
    timings = {op.sequence: cost_model.sequence_timing(op.sequence) for op in workload.ops}
    return workload, timings, finished


@ENGINES
@pytest.mark.parametrize(("slowdown", "end"), [(0.0, 9.0), (1.0, 11.5)])
def test_overlapped_forward_and_backward_end_at_the_hand_computed_time(engine, slowdown, end):
    """Forward: 2 s, a message of 3 s, 2 s. Backward: 1 s, a message of 2 s, 4 s.

    They take 14 s in sequence. Overlapped:

        compute    B 0-1 | F 1-3 | B 3-7 | F 7-9
        exchange         | B 1-3 | F 3-6 |

    If a message halves the kernel rate, F has done 1 s of work at time 3 and finishes its chunk at
    4. Its message runs from 4 to 7, during which B does 1.5 s of its 4 s. B ends at 9.5 and F at
    11.5.
    """
    forward = [kernels(2.0), message(3.0), kernels(2.0)]
    backward = [((kernels(1.0), message(2.0), kernels(4.0)), ())]
    workload, timings, finished = build_overlapped_pair(forward, backward)
    assert end == max(engine(build_op_graph(workload, timings, slowdown)).end)
    assert [action.kind for action in finished] == ["B", "F"]


@ENGINES
def test_weight_gradients_overlap_the_next_message_of_their_pass(engine):
    """Backward: 1 s of dgrad, 2 s of wgrad, then a 5 s message. Forward: 4 s.

    The message starts at 1. The wgrad runs from 1 to 3, the forward pass from 3 to 7, and the last
    1 s of the backward pass from 7.
    """
    layers = [((kernels(1.0),), (kernels(2.0),)), ((message(5.0), kernels(1.0)), ())]
    workload, timings, _ = build_overlapped_pair([kernels(4.0)], layers)
    op_times = engine(build_op_graph(workload, timings))
    end_by_op = {op.name: end for op, end in zip(workload.ops, op_times.end, strict=True)}
    assert end_by_op == {"0F0": 7.0, "0B1": 8.0, "message of 0B1": 6.0}


def test_weight_gradients_wait_for_their_all_gather():
    all_gather = Message("rows", "all-gather", "tensor", 1.0, time=5.0)
    layers = [((all_gather,), (kernels(2.0),)), ((message(1.0),), ())]
    workload, timings, _ = build_overlapped_pair([kernels(1.0)], layers)
    assert max(compute_longest_path(build_op_graph(workload, timings)).end) == 7.0


@given(
    st.lists(st.tuples(durations, durations), max_size=5),
    st.lists(st.tuples(durations, durations, durations), max_size=5),
)
@settings(derandomize=True, deadline=None, max_examples=30)
def test_overlapped_pair_is_never_slower_than_sequential_passes(forward, backward):
    """The earliest unfinished op is always ready, so the rank never idles."""
    forward_items = [
        item for compute, comm in forward for item in (kernels(compute), message(comm))
    ]
    backward_parts = [
        ((kernels(compute), message(comm)), (kernels(wgrad),)) for compute, comm, wgrad in backward
    ]
    workload, timings, _ = build_overlapped_pair(forward_items, backward_parts)
    graph = build_op_graph(workload, timings)
    end = compute_longest_path(graph).end
    assert pytest.approx(end) == simulate_reference(workload, timings)
    assert pytest.approx(end) == simulate_events(graph).end
    compute_time = sum(compute for compute, _ in forward) + sum(
        compute + wgrad for compute, _, wgrad in backward
    )
    comm_time = sum(comm for _, comm in forward) + sum(comm for _, comm, _ in backward)
    pass_times = (
        sum(compute + comm for compute, comm in forward),
        sum(compute + comm for compute, comm, _ in backward),
    )
    assert max(end) <= (compute_time + comm_time) * (1 + RTOL)
    assert max(end) >= max(compute_time, *pass_times) * (1 - RTOL)


def overlapped_and_sequential_jobs(options, **constants):
    """Return a plan's jobs with and without overlapping forward and backward passes."""
    jobs = []
    for is_overlapped in (True, False):
        plan = make_cp_ep_plan(**options).replace({"parallelism.overlap_passes": is_overlapped})
        jobs.append(build_job(freeze_plan(plan, profile_with_slowdown(plan, **constants))))
    return jobs


@st.composite
def random_moe_options(draw):
    """Draw options of small MoE plans whose schedule overlaps forward and backward passes."""
    schedule = draw(st.sampled_from(["dualpipe", "interleaved"]))
    chunks = 2 if schedule == "interleaved" else 1
    pipeline, tensor = draw(st.sampled_from([2, 4])), draw(st.sampled_from([1, 2]))
    expert = draw(st.sampled_from([1, 2]))
    return {
        "schedule": schedule,
        "chunks": chunks,
        "pipeline": pipeline,
        "tensor": tensor,
        "expert": expert,
        "context": draw(st.sampled_from([1, 2])),
        "data": 2,
        "experts": MOE_KEYS,
        "microbatches": pipeline * draw(st.integers(2, 3)),
        "layers": pipeline * chunks * draw(st.integers(1, 2)),
        "hidden": draw(st.sampled_from([64, 1024])),
        "sequence": tensor > 1 and draw(st.booleans()),
        "overlap_tensor": tensor > 1 and draw(st.booleans()),
        "overlap": draw(st.booleans()),
        "recompute": draw(st.sampled_from(["none", "full"])),
    }


@given(random_moe_options())
@settings(derandomize=True, deadline=None, max_examples=12)
def test_overlap_keeps_communication_volume_and_compute_time(options):
    jobs = overlapped_and_sequential_jobs(options)
    dims = jobs[0].plan.parallelism.parallel_dims
    comm_tables = [build_comm_table(job.workload, dims) for job in jobs]
    assert comm_tables[0] == comm_tables[1]
    compute_times = [
        compute_breakdown(simulate_timeline(job, "analytical")).compute_s for job in jobs
    ]
    assert compute_times[0] == pytest.approx(compute_times[1], rel=RTOL)


@given(random_moe_options(), st.sampled_from([0.0, 0.3]))
@settings(derandomize=True, deadline=None, max_examples=10)
def test_overlapped_passes_give_the_same_step_time_in_both_engines(options, slowdown):
    job, _ = overlapped_and_sequential_jobs(options, slowdown=slowdown)
    analytical, event = simulate_timeline(job, "analytical"), simulate_timeline(job, "event")
    assert event.step_time == pytest.approx(analytical.step_time, rel=RTOL)


@given(random_moe_options())
@settings(derandomize=True, deadline=None, max_examples=5)
def test_overlapped_passes_give_the_same_step_time_with_every_rank_simulated(options):
    folded, _ = overlapped_and_sequential_jobs(options)
    unfolded = build_job(freeze_plan(folded.plan, folded.profile), is_folded=False)
    folded_timeline, unfolded_timeline = (
        simulate_timeline(folded, "analytical"),
        simulate_timeline(unfolded, "analytical"),
    )
    assert unfolded_timeline.step_time == pytest.approx(folded_timeline.step_time, rel=RTOL)


def test_overlap_keeps_all_op_times_if_the_passes_have_no_collectives():
    options = {"schedule": "dualpipe", "pipeline": 4, "microbatches": 10, "data": 2}
    jobs = overlapped_and_sequential_jobs(options | {"layers": 8})
    overlapped, sequential = (simulate_timeline(job, "event") for job in jobs)
    assert [span[2:] for span in overlapped.spans] == [span[2:] for span in sequential.spans]


@pytest.mark.parametrize("schedule", ["dualpipe", "interleaved"])
@pytest.mark.parametrize("zero", [0, 1])
def test_forward_backward_overlap_at_least_halves_exposed_communication(schedule, zero):
    """Messages take a seventh of the kernel time, and the host is never the limit.

    Only those of the first forward passes, the last backward passes and the end of the step stay
    exposed.
    """
    options = {
        "schedule": schedule,
        "chunks": 2 if schedule == "interleaved" else 1,
        "pipeline": 2,
        "data": 2,
        "expert": 2,
        "experts": MOE_KEYS,
        "hidden": 2048,
        "length": 1024,
        "microbatches": 20,
        "layers": 8,
        "model": {"expert_feed_forward": 2048},
    }
    jobs = [
        build_job(freeze_plan(job.plan.replace({"parallelism.zero": zero}), job.profile))
        for job in overlapped_and_sequential_jobs(options, **dict.fromkeys(HOST_OVERHEADS, 0.0))
    ]
    exposed_times = [
        compute_breakdown(simulate_timeline(job, "event")).exposed_communication_s for job in jobs
    ]
    assert exposed_times[0] < 0.5 * exposed_times[1]
    step_times = [simulate_timeline(job, "event").step_time for job in jobs]
    assert step_times[0] < step_times[1]


def test_overlap_enlarges_the_pipeline_bubble_if_communication_takes_no_time():
    """An overlapped pass finishes and sends later, after chunks of its partner.

    With free messages that gains nothing, and DualPipe's bubble grows by up to (p / 2 - 1) I. It is
    (p / 2 - 1) (F&B + B - 3 W) with F&B = F + B, instead of (p / 2 - 1) (F + max(F, B) - 2 W) for
    sequential passes.
    """
    options = {"schedule": "dualpipe", "pipeline": 4, "tensor": 2, "microbatches": 12}
    options |= {"layers": 8, "hidden": 2048, "length": 512}
    jobs = overlapped_and_sequential_jobs(options, **dict.fromkeys(HOST_OVERHEADS, 0.0))
    step_times = []
    for job in jobs:
        timings = {
            sequence: replace(
                timing, device_time=timing.compute_time, end_if_idle=timing.compute_time
            )
            for sequence, timing in job.timings.items()
        }
        step_times.append(max(compute_longest_path(build_op_graph(job.workload, timings)).end))
    dgrad_time = max(
        float(job.cost_model.sequence_timing(lowered.sequences["I"]).compute_time)
        for lowered in job.stages
    )
    assert step_times[1] < step_times[0] <= step_times[1] + dgrad_time


def test_moe_all_to_all_order_matches_megatron():
    """Megatron-LM: combine_bwd, dispatch_fwd, dispatch_bwd, combine_fwd by layer."""
    job, _ = overlapped_and_sequential_jobs(
        {
            "schedule": "dualpipe",
            "pipeline": 2,
            "data": 2,
            "expert": 2,
            "experts": MOE_KEYS,
            "microbatches": 4,
            "layers": 2,
        }
    )
    message_names = [
        op.name for op in job.workload.ops if op.stream == "exchange" and op.ranks == (0,)
    ]
    expected_order = ["combine", "dispatch", "dispatch", "combine"]
    assert expected_order == [name.split()[0] for name in message_names[:4]]
    forward, backward = message_names[1].split()[-1], message_names[0].split()[-1]
    assert ("F" in forward, "B" in backward) == (True, True)
    assert [backward, forward, backward, forward] == [
        name.split()[-1] for name in message_names[:4]
    ]


def test_zero3_passes_are_not_overlapped():
    options = {"schedule": "interleaved", "chunks": 2, "pipeline": 2, "data": 2}
    options |= {"tensor": 2, "microbatches": 6, "layers": 8}
    job, _ = overlapped_and_sequential_jobs(options)
    assert any(op.stream == "exchange" for op in job.workload.ops)
    zero3_plan = job.plan.replace({"parallelism.zero": 3})
    workload = build_job(freeze_plan(zero3_plan)).workload
    assert not any(op.stream == "exchange" for op in workload.ops)


DEEPSEEK = {
    "model": {"name": "deepseek-v3"},
    "batch": {"global": 7680, "micro": 1},
    "parallelism": {
        "pipeline": 16,
        "expert": 64,
        "expert_neighbours": 8,
        "expert_nodes": 4,
        "zero": 1,
        "schedule": "dualpipe",
        # The slowest stage is as fast as with balance = "time", but the short stages are at the
        # ends of the pipeline, which DualPipe waits for.
        "stages": [5, 3, 3, *[4] * 12, 2],
    },
    "training": {"precision": "fp8", "dispatch_precision": "fp8"},
    "cluster": {
        "device": "h800-sxm5-80gb",
        "nodes": 128,
        "gpus_per_node": 8,
        "fabric": "nvlink-4-h800",
        "network": {"link": "infiniband-ndr", "nics_per_node": 8},
    },
}


def test_deepseek_v3_hides_most_of_its_all_to_alls():
    """DeepSeek-V3 on 1,024 GPUs; nothing was fitted to these figures.

    The paper reports 180,000 GPU hours per trillion tokens (arXiv:2412.19437, table 1), which is
    1,543 tokens per second per GPU.
    """
    exposed_times, tokens_per_gpu_s = [], []
    for is_overlapped in (True, False):
        plan = Plan.from_mapping(DEEPSEEK).replace({"parallelism.overlap_passes": is_overlapped})
        result = predict(plan, engine="analytical")
        message_stats, _ = result.messages
        all_to_alls = [row for row in message_stats if row.kind.op == "all-to-all"]
        exposed_times.append(sum(row.exposed_s for row in all_to_alls))
        assert sum(row.alone_s for row in all_to_alls) == pytest.approx(8.23, rel=0.01)
        tokens_per_gpu_s.append(result.tokens_per_s / plan.world_size)
    assert exposed_times == pytest.approx([1.515, 8.23], rel=0.01)
    assert tokens_per_gpu_s == pytest.approx([1373, 1082], rel=0.01)
