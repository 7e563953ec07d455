"""Async tensor parallelism: chunked GEMMs overlap with their collectives."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators import Linear, Split
from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.lowering.layers.pass_options import PassOptions
from rehearsal.simulator.lowering.layers.tensor_parallel import (
    async_all_gather_gemm,
    async_gemm_reduce_scatter,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_prediction import simulate_timeline
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, flatten_items
from tests.samples.small_plans import make_networked_plan, make_small_plan, small_plan_sections

BLOCK = make_small_plan().build_model().layers[1]
SHARD = ShardSpec(samples=2, tp_size=4, sp_size=4)


def make_async_tp_plan(**options):
    sections = small_plan_sections(**({"tensor": 4, "sequence": True} | options))
    sections["parallelism"]["async_tensor"] = True
    return Plan.from_mapping(sections)


def iter_leaves(items):
    """Yield all kernels and messages, including overlapped ones."""
    for item, _ in flatten_items(tuple(items), "forward"):
        if isinstance(item, OverlappedMessage):
            yield item.message
            yield from item.kernels
        else:
            yield item


def total_flop(items):
    return sum(leaf.flop for leaf in iter_leaves(items) if isinstance(leaf, KernelWork))


def messages(items):
    return [leaf for leaf in iter_leaves(items) if isinstance(leaf, Message)]


def test_remote_chunks_overlap_the_collective_but_the_local_chunk_does_not():
    linear = Linear("up", rows_per_sample=32, in_features=64, out_features=256, split=Split.COLUMN)
    message = Message("up all-gather", "all-gather", "tensor", 8192.0)
    overlapped, local_gemm = async_all_gather_gemm(message, linear.forward, SHARD)
    assert (local_gemm.rows, local_gemm.columns, local_gemm.inner) == (2 * 32 / 4, 256 / 4, 64)
    (remote_gemm,) = linear.forward(replace(SHARD, samples=2 * 3 / 4))
    remote_gemm = replace(remote_gemm, launches=3)
    assert overlapped == OverlappedMessage(message, (remote_gemm,))
    local_gemm, overlapped, sum_kernel = async_gemm_reduce_scatter(message, linear.forward, SHARD)
    assert overlapped == OverlappedMessage(message, (remote_gemm,))
    # The sum reads four partial outputs of the local 8192 / 4 B chunk and writes one.
    assert sum_kernel.bytes_accessed == 5 * 8192 / 4


def test_async_tp_keeps_flops_and_messages():
    synchronous = build_layer_passes(BLOCK, SHARD, "full")
    async_tp = build_layer_passes(BLOCK, SHARD, "full", PassOptions(async_tp=True))
    for kind in ("forward", "backward", "backward_input", "backward_weight"):
        sync_items, async_items = getattr(synchronous, kind), getattr(async_tp, kind)
        assert total_flop(sync_items) == pytest.approx(total_flop(async_items), rel=1e-12)
        assert messages(sync_items) == messages(async_items)


def test_async_tp_time_matches_the_closed_form():
    # The time is g + max(m, G) for the local GEMM g, the remote GEMM G and the collective m. G is
    # no longer than three separate chunks.
    job = build_job(freeze_plan(make_async_tp_plan(hidden=2048, length=512)))
    cost_model = replace(
        job.cost_model, profile=replace(job.profile, overlap_slowdown=0.0, host_message=0.0)
    )
    linear = Linear(
        "up", rows_per_sample=512, in_features=2048, out_features=8192, split=Split.COLUMN
    )
    message = Message("up all-gather", "all-gather", "tensor", 2.0 * 512 * 2048)
    items = async_all_gather_gemm(message, linear.forward, ShardSpec(1, 4, 4))
    collective_time = cost_model.message_time(message)
    local_time = cost_model.kernel_time(items[-1])
    remote_time = cost_model.items_timing(items[0].kernels, "forward").device_time
    assert remote_time <= 3 * local_time * (1 + 1e-12)
    expected = local_time + max(collective_time, remote_time)
    assert cost_model.items_timing(items, "forward").device_time == pytest.approx(
        expected, rel=1e-12
    )


def test_async_tp_keeps_communication_volume_and_memory():
    options = {"tensor": 4, "sequence": True, "hidden": 2048, "length": 512}
    synchronous, async_tp = (
        simulate(make_small_plan(**options)),
        simulate(make_async_tp_plan(**options)),
    )
    assert synchronous.ledger == async_tp.ledger
    assert synchronous.memory == async_tp.memory


def test_async_tp_with_large_gemms_at_least_halves_exposed_communication():
    options = {"tensor": 4, "sequence": True, "hidden": 8192, "length": 4096}
    options |= {"heads": 64, "vocabulary": 32768}
    synchronous, async_tp = (
        simulate(make_small_plan(**options)),
        simulate(make_async_tp_plan(**options)),
    )
    assert async_tp.step_time_s < synchronous.step_time_s
    exposed = [result.breakdown.exposed_communication_s for result in (synchronous, async_tp)]
    assert exposed[1] < exposed[0] / 2


@given(
    pipeline=st.integers(1, 3),
    schedule=st.sampled_from(["gpipe", "1f1b"]),
    recompute=st.sampled_from(["none", "selective", "full"]),
    overlap=st.booleans(),
    hidden=st.sampled_from([64, 2048]),
)
@settings(derandomize=True, deadline=None, max_examples=20)
def test_async_tp_step_time_is_equal_in_the_event_and_analytical_engines(
    pipeline, schedule, recompute, overlap, hidden
):
    plan = make_async_tp_plan(
        pipeline=pipeline,
        data=2,
        schedule=schedule,
        recompute=recompute,
        overlap=overlap,
        hidden=hidden,
    )
    for is_folded in (True, False):
        job = build_job(freeze_plan(plan), is_folded=is_folded)
        analytical, event = (
            simulate_timeline(job, "analytical").step_time,
            simulate_timeline(job, "event").step_time,
        )
        assert analytical == pytest.approx(event, rel=1e-9)


def test_async_tp_on_a_ring_is_no_faster_with_link_contention_than_without():
    plan = make_networked_plan("ring", tensor=4, sequence=True, microbatches=1)
    parallelism = plan.parallelism.model_copy(update={"async_tensor": True})
    job = build_job(freeze_plan(plan.model_copy(update={"parallelism": parallelism})))
    analytical, event = (
        simulate_timeline(job, "analytical").step_time,
        simulate_timeline(job, "event").step_time,
    )
    assert event >= analytical * (1 - 1e-9)
