"""Communication volumes of expert parallelism, compared with closed forms.

The small MoE has m micro-batches of b samples, L blocks, s tokens, hidden size h and E experts of 3
· h · f parameters with top-k routing. The parallel sizes are e (EP), t (TP), c (CP) and d (DP). A
GPU dispatches R = 2 · b · (s / c) · k · h bytes.
"""

import pytest

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.lowering.stage_lowering import lower_layer
from rehearsal.simulator.prediction.freeze import freeze_plan
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    GRAD_BYTES,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    MOE_KEYS,
    SEQ_LEN,
    VOCAB,
    comm_totals,
    make_cp_ep_plan,
)

MICRO_BATCH, MICROBATCHES, LAYERS, TOP_K = 3, 5, 4, MOE_KEYS["top_k"]
NUM_EXPERTS = MOE_KEYS["experts"]


def moe_comm_totals(**options):
    """Return an MoE plan's bytes and call count of each collective, by `(pattern, axis)`."""
    sizes = {"micro": MICRO_BATCH, "microbatches": MICROBATCHES, "layers": LAYERS}
    return comm_totals(make_cp_ep_plan(experts=MOE_KEYS, **(sizes | options)))


@pytest.mark.parametrize(("recompute", "exchanges"), [("none", 4), ("full", 6)])
@pytest.mark.parametrize("expert", [2, 4, 8])
def test_dispatch_and_combine_are_all_to_alls_in_both_passes(expert, recompute, exchanges):
    """Each block has four all-to-alls of R, or six with full recomputation.

    Each of the d / e groups counts once, with one GPU's buffer.
    """
    d = 8
    totals = moe_comm_totals(data=d, expert=expert, recompute=recompute)
    num_calls = exchanges * LAYERS * MICROBATCHES * d // expert
    size = DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * TOP_K * HIDDEN
    assert totals["all-to-all", "expert"] == (num_calls * size, num_calls)


def test_capacity_factor_and_imbalance_scale_the_all_to_all():
    """Padding scales the size by 5 / 4, and the most loaded rank by 3 / 2."""
    experts = {**MOE_KEYS, "capacity_factor": 1.25}
    totals = comm_totals(
        make_cp_ep_plan(data=2, expert=2, imbalance=1.5, experts=experts, microbatches=1, layers=1)
    )
    assert totals["all-to-all", "expert"] == (
        4 * 1.5 * 1.25 * DTYPE_BYTES * SEQ_LEN * TOP_K * HIDDEN,
        4,
    )


def test_expert_group_spans_cp_and_dp_ranks():
    """With c = 2, d = 2 and e = 4, one group has all ranks, each with s / c tokens."""
    totals = moe_comm_totals(data=2, context=2, expert=4)
    num_calls = 4 * LAYERS * MICROBATCHES
    size = DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // 2) * TOP_K * HIDDEN
    assert totals["all-to-all", "expert"] == (num_calls * size, num_calls)


def test_without_sequence_parallelism_tp_all_reduces_expert_outputs():
    """Every TP rank dispatches all tokens, in t · d / e groups.

    A block has two TP all-reduces for attention and two for the experts' partial sums. A fifth
    reduces the b · s · k gradients of the routing weights. Embedding, head and loss are as in a
    dense model.
    """
    t, d, e = 2, 4, 4
    totals = moe_comm_totals(tensor=t, data=d, expert=e)
    num_calls = 4 * LAYERS * MICROBATCHES * t * d // e
    assert totals["all-to-all", "expert"] == (
        num_calls * DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * TOP_K * HIDDEN,
        num_calls,
    )
    num_activation_reduces, num_loss_reduces = 4 * LAYERS + 2, 3
    routing_grad_bytes = LAYERS * DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * TOP_K
    size = (
        MICROBATCHES
        * d
        * (
            num_activation_reduces * DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
            + num_loss_reduces * 4 * MICRO_BATCH * SEQ_LEN
            + routing_grad_bytes
        )
    )
    assert totals["all-reduce", "tensor"] == (
        size,
        MICROBATCHES * d * (num_activation_reduces + num_loss_reduces + LAYERS),
    )


def test_sequence_parallelism_all_gathers_and_reduce_scatters_routed_tokens():
    """In Megatron-Core's all-to-all dispatcher, each TP rank dispatches R / t.

    The TP ranks all-gather R before the experts and reduce-scatter R after them, in both passes.
    Attention adds three all-gathers and two reduce-scatters of the activation per block. So do
    embedding and head together.
    """
    t, d, e = 2, 4, 2
    totals = moe_comm_totals(tensor=t, data=d, expert=e, sequence=True)
    num_calls = 4 * LAYERS * MICROBATCHES * t * d // e
    activation_bytes = DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
    assert totals["all-to-all", "expert"] == (num_calls * activation_bytes * TOP_K / t, num_calls)
    num_gathers, num_scatters = 3 * LAYERS + 3, 2 * LAYERS + 2
    num_passes = MICROBATCHES * d
    assert totals["all-gather", "tensor"] == (
        num_passes * (num_gathers * activation_bytes + 2 * LAYERS * TOP_K * activation_bytes),
        num_passes * (num_gathers + 2 * LAYERS),
    )
    assert totals["reduce-scatter", "tensor"] == (
        num_passes * (num_scatters * activation_bytes + 2 * LAYERS * TOP_K * activation_bytes),
        num_passes * (num_scatters + 2 * LAYERS),
    )


def test_without_expert_tp_the_tp_ranks_join_the_expert_group():
    """Each rank sends R / t, in t · d / e groups of e adjacent ranks.

    Only the dense layers need TP collectives. Each GPU holds E / e unsharded experts, which are
    replicated on t · d / e GPUs.
    """
    t, d, e = 2, 4, 4
    totals = moe_comm_totals(tensor=t, data=d, expert=e, sequence=True, whole=True)
    num_calls = 4 * LAYERS * MICROBATCHES * t * d // e
    activation_bytes = DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
    assert totals["all-to-all", "expert"] == (num_calls * activation_bytes * TOP_K / t, num_calls)
    num_gathers, num_scatters = 3 * LAYERS + 3, 2 * LAYERS + 2
    gathered = (MICROBATCHES * d * num_gathers * activation_bytes, MICROBATCHES * d * num_gathers)
    assert totals["all-gather", "tensor"] == gathered
    scattered = (
        MICROBATCHES * d * num_scatters * activation_bytes,
        MICROBATCHES * d * num_scatters,
    )
    assert totals["reduce-scatter", "tensor"] == scattered
    expert_params_per_gpu = NUM_EXPERTS // e * 3 * HIDDEN * FFN_HIDDEN
    assert totals["all-reduce", "expert-data"] == (
        e * LAYERS * GRAD_BYTES * expert_params_per_gpu,
        e,
    )


def test_experts_within_the_tp_group_join_the_dense_all_reduce():
    """With e = t, every replica holds all experts, E / t on each GPU.

    A GPU also has 1 / t of attention, and the whole router and norms.
    """
    t, d = 2, 2
    totals = moe_comm_totals(tensor=t, data=d, expert=t, sequence=True, whole=True)
    assert ("all-reduce", "expert-data") not in totals
    block_params = (
        (HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM) + HIDDEN * HIDDEN) / t
        + NUM_EXPERTS * HIDDEN
        + 2 * HIDDEN
    )
    block_params += NUM_EXPERTS * 3 * HIDDEN * FFN_HIDDEN / t
    size, _ = totals["all-reduce", "data"]
    assert size == t * GRAD_BYTES * (2 * VOCAB * HIDDEN / t + LAYERS * block_params + HIDDEN)


@pytest.mark.parametrize(
    ("options", "num_rows"),
    [
        ({"data": 4, "expert": 4}, MICRO_BATCH * SEQ_LEN * TOP_K),
        ({"tensor": 2, "data": 4, "expert": 4, "sequence": True}, MICRO_BATCH * SEQ_LEN * TOP_K),
        (
            {"tensor": 2, "data": 4, "expert": 4, "sequence": True, "whole": True},
            MICRO_BATCH * SEQ_LEN * TOP_K / 2,
        ),
        ({"data": 8, "expert": 8}, 0),
    ],
)
def test_gpu_with_several_experts_sorts_their_tokens(options, num_rows):
    """Dispatch and combine each read and write the routed tokens, in both passes.

    Tensor-parallel experts have the gathered tokens of all TP ranks, and unsharded experts those of
    one. A single local expert needs no sorting.
    """
    plan = make_cp_ep_plan(experts=MOE_KEYS, **{"micro": MICRO_BATCH, "layers": 1, **options})
    shard = freeze_plan(plan).shard_spec
    block = next(layer for layer in plan.build_model().layers if layer.role == "block")
    passes = lower_layer(freeze_plan(plan), block, shard)
    sort_kernels = [
        item
        for item in (*passes.forward, *passes.backward)
        if isinstance(item, KernelWork) and "permute" in item.name
    ]
    assert [item.bytes_accessed for item in sort_kernels] == [
        2 * DTYPE_BYTES * num_rows * HIDDEN
    ] * (4 if num_rows else 0)


@pytest.mark.parametrize("overlap", [False, True])
def test_expert_gradients_are_all_reduced_in_the_expert_dp_group(overlap):
    """Every gradient is all-reduced once, those of experts over d · c / e ranks.

    The t dense groups reduce 1 / t of the embeddings and of attention, and the whole router and
    norms. The t · e expert groups reduce E / e · 3 · h · f / t per block.
    """
    t, d, e = 2, 4, 2
    totals = moe_comm_totals(tensor=t, data=d, expert=e, overlap=overlap, bucket="40 kB")
    block_params = (
        (HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM) + HIDDEN * HIDDEN) / t
        + NUM_EXPERTS * HIDDEN
        + 2 * HIDDEN
    )
    size, count = totals["all-reduce", "data"]
    assert size == t * GRAD_BYTES * (2 * VOCAB * HIDDEN / t + LAYERS * block_params + HIDDEN)
    assert count == t or overlap
    size, count = totals["all-reduce", "expert-data"]
    expert_params_per_gpu = NUM_EXPERTS // e * 3 * HIDDEN * FFN_HIDDEN // t
    assert size == t * e * LAYERS * GRAD_BYTES * expert_params_per_gpu
    assert count == t * e or overlap


def test_unreplicated_experts_need_no_all_reduce():
    assert ("all-reduce", "expert-data") not in moe_comm_totals(data=4, expert=4)


def test_without_expert_parallelism_all_gradients_share_one_all_reduce():
    """Experts are replicated like the dense parameters and reduced with them."""
    totals = moe_comm_totals(data=2)
    block_params = (
        HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM)
        + HIDDEN * HIDDEN
        + NUM_EXPERTS * HIDDEN
        + 2 * HIDDEN
    )
    block_params += NUM_EXPERTS * 3 * HIDDEN * FFN_HIDDEN
    assert totals["all-reduce", "data"] == (
        GRAD_BYTES * (2 * VOCAB * HIDDEN + LAYERS * block_params + HIDDEN),
        1,
    )
    assert {axis for _, axis in totals} == {"data"}


@pytest.mark.parametrize("schedule", ["1f1b", "zb-h1"])
def test_split_backward_sends_the_same_all_to_alls(schedule):
    """Messages belong to the input-gradient pass; the weight pass sends nothing."""
    totals = moe_comm_totals(
        data=2, context=2, expert=2, pipeline=2, schedule=schedule, microbatches=4
    )
    num_calls = 4 * LAYERS * 4 * 2
    assert totals["all-to-all", "expert"] == (
        num_calls * DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // 2) * TOP_K * HIDDEN,
        num_calls,
    )
