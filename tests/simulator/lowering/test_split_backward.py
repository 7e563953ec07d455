"""Backward passes split into input and weight gradients: work, memory, dependencies."""

import pytest
from hypothesis import given, settings

from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.lowering.layers.saved_activations import (
    saved_activation_bytes,
    wgrad_saved_bytes,
)
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Message, flatten_items
from tests.samples.small_plans import make_small_plan, random_plans, step_time

BLOCK = make_small_plan().build_model().layers[1]
SHARD_SPECS = [
    ShardSpec(samples=1),
    ShardSpec(samples=2, tp_size=4),
    ShardSpec(samples=2, tp_size=4, sp_size=4),
]


def items_of_type(items, item_type):
    return [
        item for item, _ in flatten_items(tuple(items), "backward") if isinstance(item, item_type)
    ]


@pytest.mark.parametrize("shard", SHARD_SPECS)
@pytest.mark.parametrize("recompute", ["none", "selective", "full"])
def test_dgrad_and_wgrad_passes_together_equal_the_full_backward(shard, recompute):
    passes = build_layer_passes(BLOCK, shard, recompute)
    split_items = (*passes.backward_input, *passes.backward_weight)
    for item_type in (KernelWork, Message):
        full_items = sorted(map(repr, items_of_type(passes.backward, item_type)))
        assert full_items == sorted(map(repr, items_of_type(split_items, item_type)))


@pytest.mark.parametrize("shard", SHARD_SPECS)
def test_weight_gradient_pass_has_no_collectives(shard):
    passes = build_layer_passes(BLOCK, shard, "none")
    assert items_of_type(passes.backward_weight, Message) == []


def test_block_saves_32_sbh_for_its_weight_gradients():
    # arXiv:2401.10241, table 1: 32 s b h of 34 s b h + 5 a s^2 b.
    tokens, width, heads = 32, 64, 8
    shard = ShardSpec(samples=3)
    assert wgrad_saved_bytes(BLOCK, shard) == 3 * 32 * tokens * width
    saved_bytes = 3 * tokens * width * (34 + 5 * heads * tokens / width)
    assert saved_activation_bytes(BLOCK, shard, "none") == saved_bytes


def pass_ops(job):
    return [op for op in job.workload.ops if op.name[0].isdigit()]


def test_gradient_send_waits_only_for_the_input_gradient_pass_without_blocking_the_host():
    job = build_job(freeze_plan(make_small_plan(pipeline=2, schedule="zb-h1", microbatches=2)))
    ops = job.workload.ops
    names = [op.name for op in ops]
    send = ops[names.index("send 1I0")]
    assert [names[i] for i in send.dependencies] == ["1I0"]
    assert not any(op.blocks_host for op in pass_ops(job))
    wgrad_op = ops[names.index("1W0")]
    assert [names[i] for i in wgrad_op.dependencies] == ["1I0"]


def test_overlap_sends_removes_host_waits_and_shortens_the_step():
    plan = make_small_plan(pipeline=2, microbatches=4)
    blocking = build_job(freeze_plan(plan))
    overlapped = build_job(freeze_plan(plan.replace({"parallelism.overlap_sends": True})))
    assert all(op.blocks_host for op in pass_ops(blocking))
    assert not any(op.blocks_host for op in pass_ops(overlapped))
    assert step_time(overlapped) < step_time(blocking)


def test_zb_v_needs_no_send_between_stages_on_one_rank():
    job = build_job(
        freeze_plan(make_small_plan(pipeline=2, schedule="zb-v", microbatches=4, layers=4))
    )
    sends = {op.name for op in job.workload.ops if op.name.startswith("send")}
    assert "send 0F0" in sends
    assert "send 1F0" not in sends  # stages 1 and 2 are both on rank 1
    assert "send 2F0" in sends
    # The first and last stage share a rank, so tied embeddings need no all-reduce.
    assert "tied embedding" not in {op.name for op in job.workload.ops}


def test_dualpipe_holds_every_stage_twice_and_all_reduces_the_copies():
    one_f_one_b = build_job(
        freeze_plan(make_small_plan(pipeline=4, schedule="1f1b", microbatches=8, layers=4))
    )
    dualpipe = build_job(
        freeze_plan(make_small_plan(pipeline=4, schedule="dualpipe", microbatches=8, layers=4))
    )
    copies = [op for op in dualpipe.workload.ops if op.name == "copies"]
    assert [op.ranks for op in copies] == [(0, 3), (1, 2)]
    total_params = [
        sum(lowered.num_params for lowered in job.stages for _ in lowered.ranks)
        for job in (one_f_one_b, dualpipe)
    ]
    # Both schedules hold two copies of the tied embedding.
    embedding_params = one_f_one_b.stages[0].stage.layers[0].operators[0].parameters
    assert total_params[1] == 2 * (total_params[0] - embedding_params)
    for op, (first, _) in zip(copies, [(0, 3), (1, 2)], strict=True):
        (message,) = items_of_type(op.sequence.items, Message)
        rank_stages = [lowered for lowered in dualpipe.stages if first in lowered.ranks]
        assert message.num_bytes == sum(lowered.grad_bytes for lowered in rank_stages)


def test_zb_h2_needs_more_activations_and_zb_h1_no_more_than_1f1b():
    memory_by_schedule = {
        name: peak_breakdown_and_rank(
            build_job(freeze_plan(make_small_plan(pipeline=4, schedule=name, microbatches=16)))
        )[0]
        for name in ("1f1b", "zb-h1", "zb-h2")
    }
    assert memory_by_schedule["zb-h1"].activations <= memory_by_schedule["1f1b"].activations
    assert memory_by_schedule["zb-h2"].activations > 1.5 * memory_by_schedule["zb-h1"].activations


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"schedule": "zb-v", "microbatches": 6, "layers": 8}, "at least 2 x 4 = 8"),
        ({"schedule": "dualpipe", "microbatches": 9}, "even number of micro-batches"),
        ({"schedule": "zb-h1", "chunks": 2}, "require the interleaved schedule"),
    ],
)
def test_invalid_microbatch_or_chunk_count_for_the_schedule_raises(options, message):
    with pytest.raises(PlanError, match=message):
        make_small_plan(pipeline=4, **options)


@pytest.mark.parametrize("schedule", ["zb-v", "dualpipe"])
def test_zb_v_and_dualpipe_step_time_is_unchanged_when_every_rank_is_simulated(schedule):
    plan = make_small_plan(
        pipeline=2, tensor=2, data=2, schedule=schedule, microbatches=4, layers=4
    )
    folded, unfolded = (
        build_job(freeze_plan(plan), is_folded=is_folded) for is_folded in (True, False)
    )
    assert step_time(unfolded) == pytest.approx(step_time(folded), rel=1e-12)


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=40)
def test_optimizer_post_validation_never_lengthens_the_step(plan):
    post_validated = simulate(plan.replace({"training.post_validation": True}))
    assert post_validated.step_time_s <= simulate(plan).step_time_s * (1 + 1e-12)
    assert post_validated.breakdown.total == pytest.approx(post_validated.step_time_s, rel=1e-9)
    assert abs(post_validated.breakdown.other_s) <= 1e-9 * post_validated.step_time_s
