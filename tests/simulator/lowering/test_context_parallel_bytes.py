"""Communication volumes of context parallelism, compared with closed forms.

The small Llama has m micro-batches of b samples, L blocks, s tokens, hidden size h and g KV heads
of width w, with e bytes per activation. The parallel sizes are t (TP), c (CP) and d (DP). A GPU's
local KV block has K = 2 · e · b · (s / c) · (g / t) · w bytes.
"""

import pytest

from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    GRAD_BYTES,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    SEQ_LEN,
    VOCAB,
    comm_totals,
    make_cp_ep_plan,
)

MICRO_BATCH, MICROBATCHES, LAYERS = 3, 5, 4


def local_kv_bytes(context, tensor):
    """Return the bytes of the keys and values that one GPU holds for a micro-batch."""
    return 2 * DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // context) * (KV_HEADS // tensor) * HEAD_DIM


@pytest.mark.parametrize(("recompute", "num_forward_passes"), [("none", 1), ("full", 2)])
@pytest.mark.parametrize("context", [2, 4, 8])
def test_ring_attention_sends_kv_blocks_around_the_ring(context, recompute, num_forward_passes):
    """Transformer Engine's ring has c attention steps in each direction.

    Each forward pass sends K in c - 1 steps. The backward pass sends K in the first step, 2 K in
    each of the c - 2 middle steps and K in the last: c messages of 2 (c - 1) K in total. Each of
    the t · d rings counts once, with the bytes that one GPU sends.
    """
    t, d = 2, 2
    totals = comm_totals(
        make_cp_ep_plan(
            context=context,
            tensor=t,
            data=d,
            micro=MICRO_BATCH,
            microbatches=MICROBATCHES,
            layers=LAYERS,
            recompute=recompute,
        )
    )
    num_calls = LAYERS * MICROBATCHES * t * d
    num_messages = num_forward_passes * (context - 1) + context
    size = (num_forward_passes + 2) * (context - 1) * local_kv_bytes(context, t)
    assert totals["neighbour-exchange", "context"] == (num_calls * size, num_calls * num_messages)


def test_tp_larger_than_kv_heads_leaves_one_kv_head_per_rank():
    """With t = 8 and g = 4, a GPU has one KV head: K = 2 · e · b · (s / c) · w."""
    c, t = 2, 8
    totals = comm_totals(
        make_cp_ep_plan(context=c, tensor=t, micro=MICRO_BATCH, microbatches=1, layers=1, heads=8)
    )
    size = 3 * (c - 1) * 2 * DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // c) * HEAD_DIM
    assert totals["neighbour-exchange", "context"] == (t * size, t * 3)


@pytest.mark.parametrize(("recompute", "num_gathers"), [("none", 2), ("full", 3)])
def test_all_gather_attention_gathers_kv_in_every_pass(recompute, num_gathers):
    """Llama 3, arXiv:2407.21783, section 3.3.2.

    A GPU saves only its local KV, so it all-gathers c · K in the forward pass, in the backward pass
    and for recomputation. It then reduce-scatters as many gradients.
    """
    c, t, d = 4, 2, 2
    totals = comm_totals(
        make_cp_ep_plan(
            context=c,
            method="all-gather",
            tensor=t,
            data=d,
            micro=MICRO_BATCH,
            microbatches=MICROBATCHES,
            layers=LAYERS,
            recompute=recompute,
        )
    )
    num_calls, full_kv_bytes = LAYERS * MICROBATCHES * t * d, c * local_kv_bytes(c, t)
    gathered = (num_gathers * num_calls * full_kv_bytes, num_gathers * num_calls)
    assert totals["all-gather", "context"] == gathered
    assert totals["reduce-scatter", "context"] == (num_calls * full_kv_bytes, num_calls)


def test_mla_sends_the_keys_and_values_of_all_heads():
    """Every head has its own key of 8 + 4 features and its own value of 6."""
    c, heads = 2, 8
    mla_keys = {"kv_lora_rank": 16, "qk_nope_head_dim": 8, "qk_rope_head_dim": 4, "v_head_dim": 6}
    totals = comm_totals(
        make_cp_ep_plan(
            context=c,
            micro=MICRO_BATCH,
            microbatches=1,
            layers=1,
            heads=heads,
            model={**mla_keys, "kv_heads": heads, "q_lora_rank": 0},
        )
    )
    size = DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // c) * heads * (8 + 4 + 6)
    assert totals["neighbour-exchange", "context"] == (3 * (c - 1) * size, 2 * c - 1)


def test_cp_multiplies_tp_and_pp_message_counts_but_not_their_bytes():
    """A TP all-reduce has e · b · (s / c) · h bytes, in c times as many groups.

    There are four per block and one each for embedding and head. The loss adds three of 4 bytes per
    token.
    """
    without_cp, with_cp = (
        comm_totals(
            make_cp_ep_plan(
                context=c,
                tensor=2,
                pipeline=2,
                data=2,
                micro=MICRO_BATCH,
                microbatches=MICROBATCHES,
                layers=LAYERS,
            )
        )
        for c in (1, 4)
    )
    size = (
        2
        * MICROBATCHES
        * (
            (4 * LAYERS + 2) * DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
            + 3 * 4 * MICRO_BATCH * SEQ_LEN
        )
    )
    assert with_cp["all-reduce", "tensor"][0] == size
    for key in (("all-reduce", "tensor"), ("send", "pipeline"), ("all-gather", "tensor")):
        assert with_cp[key] == (without_cp[key][0], 4 * without_cp[key][1])


@pytest.mark.parametrize("overlap", [False, True])
def test_gradients_are_all_reduced_over_dp_and_cp_ranks(overlap):
    """All DP x CP ranks hold all parameters and all-reduce each gradient once.

    There are two V · h tables and a final norm of h. A block has h · (h + 2 · 4 · 8) for QKV, h²
    for the projection, 3 · h · f for the MLP and two norms of h.
    """
    totals = comm_totals(make_cp_ep_plan(context=4, data=2, layers=LAYERS, overlap=overlap))
    block_params = (
        HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM)
        + HIDDEN * HIDDEN
        + 3 * HIDDEN * FFN_HIDDEN
        + 2 * HIDDEN
    )
    size, count = totals["all-reduce", "data"]
    assert size == GRAD_BYTES * (2 * VOCAB * HIDDEN + LAYERS * block_params + HIDDEN)
    assert (count == 1) is not overlap
