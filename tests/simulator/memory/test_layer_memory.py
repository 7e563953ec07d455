"""Transient memory of a pass: gradients, logits and convolution workspace."""

import pytest

from rehearsal.models.catalogue import create_model, model_names
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.api import simulate
from rehearsal.simulator.memory.layer_memory import estimate_layer_memory
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    SEQ_LEN,
    VOCAB,
    make_cp_ep_plan,
)
from tests.samples.small_plans import make_small_plan

FLASH = {"attention": "flash"}
VGG_PLAN_SECTIONS = {
    "model": {"name": "vgg16"},
    "batch": {"global": 32, "micro": 32},
    "training": {"precision": "fp32"},
    "cluster": {"device": "v100-sxm2-16gb", "nodes": 1, "gpus_per_node": 1},
}


def memory_of_layer(plan, role, copies=1):
    layers = plan.build_model().layers
    layer = next(layer for layer in layers if layer.role == role)
    parallelism = plan.parallelism
    return estimate_layer_memory(
        layer,
        freeze_plan(plan).shard_spec,
        "none",
        loss_copies=copies,
        cp_method=parallelism.context_method,
    )


def test_head_holds_activation_gradients_a_weight_gradient_and_logit_copies():
    """The gradients have V + h elements per token and V h for the table.

    Each additional copy of the logits takes 4 bytes per logit.
    """
    activation_grads, weight_grad = (
        DTYPE_BYTES * SEQ_LEN * (VOCAB + HIDDEN),
        DTYPE_BYTES * VOCAB * HIDDEN,
    )
    head = memory_of_layer(make_cp_ep_plan(), "head")
    assert (head.activation_grads, head.weight_grad) == (activation_grads, weight_grad)
    assert head.backward_peak == activation_grads + weight_grad
    three_copies = memory_of_layer(make_cp_ep_plan(), "head", copies=3)
    assert three_copies.backward_peak == head.backward_peak + 2 * 4 * SEQ_LEN * VOCAB
    assert three_copies.saved == head.saved


@pytest.mark.parametrize(
    ("kernels", "implied"), [("library", 1), ("engine", 1), ("compiled", 1), ("eager", 3)]
)
def test_fp32_logit_copies_are_the_larger_of_loss_copies_and_the_kernels_own(kernels, implied):
    plan = make_cp_ep_plan(model={"kernels": kernels})
    one_copy, four_copies = (memory_of_layer(plan, "head", copies=copies) for copies in (1, 4))
    assert four_copies.backward_peak - one_copy.backward_peak == (4 - implied) * 4 * SEQ_LEN * VOCAB


def test_chunked_loss_holds_one_chunk_of_logits_at_a_time():
    """In eager mode, a logit takes 12 bytes in the loss and 2 for its gradient."""
    unchunked_plan = make_cp_ep_plan(model={"kernels": "eager"})
    chunked_plan = make_cp_ep_plan(model={"kernels": "eager", "loss_chunks": 8})
    unchunked, chunked = (memory_of_layer(plan, "head") for plan in (unchunked_plan, chunked_plan))
    savings = (
        unchunked.saved + unchunked.activation_grads - chunked.saved - chunked.activation_grads
    )
    assert savings == pytest.approx((12 + 2) * SEQ_LEN * VOCAB * 7 / 8)


def test_unfused_loss_saves_fp32_logits_and_leaves_block_memory_unchanged():
    fused, unfused = (
        make_cp_ep_plan(model={"kernels": "engine", **loss}) for loss in ({}, {"fused_loss": False})
    )
    assert (
        memory_of_layer(unfused, "head").saved - memory_of_layer(fused, "head").saved
        == (4 - 2) * SEQ_LEN * VOCAB
    )
    assert memory_of_layer(unfused, "block") == memory_of_layer(fused, "block")


def test_block_backward_peak_is_that_of_its_largest_gemm():
    """Gate and up are one GEMM of h x 2 f."""
    block = memory_of_layer(make_cp_ep_plan(model=FLASH), "block")
    assert block.backward_peak == DTYPE_BYTES * (
        SEQ_LEN * (HIDDEN + 2 * FFN_HIDDEN) + HIDDEN * 2 * FFN_HIDDEN
    )


def test_sequence_parallel_backward_peak_includes_the_regathered_input():
    """With t = 2: 2 f / t output columns, plus the gathered input and its gradient."""
    t = 2
    block = memory_of_layer(make_cp_ep_plan(model=FLASH, tensor=t, sequence=True), "block")
    num_columns = 2 * FFN_HIDDEN / t
    assert block.backward_peak == DTYPE_BYTES * (
        SEQ_LEN * (2 * HIDDEN + num_columns) + HIDDEN * num_columns
    )


@pytest.mark.parametrize(("method", "copies"), [("ring", 2), ("all-gather", 4)])
def test_context_parallel_attention_holds_remote_kv_blocks(method, copies):
    """A ring holds two KV blocks and an all-gather c, each with its gradient."""
    c, length = 4, 512
    plan = make_cp_ep_plan(context=c, method=method, length=length, model=FLASH)
    local_bytes = DTYPE_BYTES * length / c * 4 * HIDDEN
    remote_bytes = 2 * copies * DTYPE_BYTES * length / c * 2 * KV_HEADS * HEAD_DIM
    assert memory_of_layer(plan, "block").activation_grads == max(
        local_bytes + remote_bytes, DTYPE_BYTES * length / c * (HIDDEN + 2 * FFN_HIDDEN)
    )


def test_token_dispatch_holds_send_and_receive_buffers():
    """Both buffers have k = 2 rows of h per token."""
    experts = {"experts": 8, "top_k": 2, "expert_feed_forward": 16}
    plan = make_cp_ep_plan(data=4, expert=4, experts=experts, model=FLASH)
    assert memory_of_layer(plan, "block").activation_grads == DTYPE_BYTES * SEQ_LEN * max(
        2 * 2 * HIDDEN, 4 * HIDDEN
    )


def test_convolution_workspace_follows_the_chosen_algorithm():
    """VGG-16's second convolution has 64 channels on 224 x 224 and 32 samples.

    Winograd's F(4x4, 3x3) has 56 x 56 tiles per sample. It stores 36 fp32 values per tile and input
    or output channel, and per filter.
    """
    peak_memory = find_peak(schedule_plan(freeze_plan(Plan.from_mapping(VGG_PLAN_SECTIONS))))
    assert peak_memory.location.endswith("(conv1_2)")
    assert peak_memory.breakdown.workspace == 4 * 36 * (32 * 56**2 * (64 + 64) + 64 * 64)


def test_embedding_lookup_has_no_transient_weight_gradient():
    assert memory_of_layer(make_small_plan(), "embedding").weight_grad == 0


def test_result_reports_the_rank_pass_and_layer_of_the_memory_peak():
    peak_memory = find_peak(schedule_plan(freeze_plan(make_small_plan(pipeline=4, microbatches=8))))
    assert peak_memory.rank == 0
    assert peak_memory.location == "backward pass of stage 0, micro-batch 0 (block)"
    result = simulate(make_small_plan(pipeline=4, microbatches=8))
    assert (result.memory_rank, result.memory_when) == (peak_memory.rank, peak_memory.location)
    report = result.to_json()
    assert report["memory_when"] == peak_memory.location
    assert report["memory_rank"] == peak_memory.rank
    assert report["memory_allocated_bytes"] == peak_memory.breakdown.allocated
    assert sum(report["memory"].values()) == report["memory_peak_bytes"]


def test_simulating_every_rank_gives_the_same_memory():
    plan = make_small_plan(tensor=2, data=2, pipeline=2, overlap=True)
    folded, unfolded = (simulate(plan, is_folded=is_folded) for is_folded in (True, False))
    assert folded.memory == unfolded.memory


@pytest.mark.parametrize("name", model_names())
def test_every_catalogue_model_saves_activations_and_has_no_negative_gradient_memory(name):
    memories = [
        estimate_layer_memory(layer, ShardSpec(samples=2), "none", loss_copies=1, cp_method="ring")
        for layer in set(create_model(name).layers)
    ]
    assert max(layer_memory.saved for layer_memory in memories) > 0
    assert min(layer_memory.activation_grads for layer_memory in memories) >= 0


def test_logit_memory_scales_with_the_micro_batch():
    one_sample, two_samples = (ShardSpec(samples=samples) for samples in (1, 2))
    head = make_cp_ep_plan().build_model().layers[-1]
    grad_bytes = [
        estimate_layer_memory(head, shard, "none", loss_copies=3, cp_method="ring").activation_grads
        for shard in (one_sample, two_samples)
    ]
    assert grad_bytes[1] == 2 * grad_bytes[0]
