"""Memory per device with context and expert parallelism, checked by hand."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.layers.saved_activations import (
    saved_activation_bytes,
    wgrad_saved_bytes,
)
from rehearsal.simulator.memory.tracker import estimate_memory_by_layer
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    MOE_KEYS,
    SEQ_LEN,
    VOCAB,
    make_cp_ep_plan,
)

NUM_EXPERTS, TOP_K = MOE_KEYS["experts"], MOE_KEYS["top_k"]


def first_block_bytes(plan, function=saved_activation_bytes, *args):
    """Return the activation bytes that a plan's first transformer block saves for backward."""
    block = next(layer for layer in plan.build_model().layers if layer.role == "block")
    return function(block, freeze_plan(plan).shard_spec, *args)


def test_device_holds_its_local_experts_and_all_dense_parameters():
    """A device holds 1 / EP of the experts, each 3 · h · f, plus all dense parameters.

    Those are two embeddings of V · h and a final norm of h. Each block adds QKV of h · (h + 2 · 4 ·
    8), a projection of h², a router of E · h and two norms of h.
    """
    ep, num_layers = 4, 2
    plan = make_cp_ep_plan(data=8, expert=ep, layers=num_layers, experts=MOE_KEYS)
    dense_per_block = (
        HIDDEN * (HIDDEN + 2 * KV_HEADS * HEAD_DIM)
        + HIDDEN * HIDDEN
        + NUM_EXPERTS * HIDDEN
        + 2 * HIDDEN
    )
    local_experts = NUM_EXPERTS // ep * 3 * HIDDEN * FFN_HIDDEN
    parameters = 2 * VOCAB * HIDDEN + num_layers * (dense_per_block + local_experts) + HIDDEN
    memory = simulate(plan).memory
    assert memory.weights == 2 * parameters
    assert memory.gradients == 2 * parameters
    assert memory.optimizer == 12 * parameters


@pytest.mark.parametrize("experts", [None, MOE_KEYS])
@pytest.mark.parametrize("recompute", ["none", "full"])
@pytest.mark.parametrize("context", [2, 4])
def test_context_parallelism_divides_saved_activations(context, recompute, experts):
    options = {"experts": experts, "recompute": recompute, "microbatches": 1}
    without_cp, with_cp = (
        sum(
            needs.saved
            for needs in estimate_memory_by_layer(
                freeze_plan(plan), schedule_plan(freeze_plan(plan)).stages
            ).values()
        )
        for plan in (make_cp_ep_plan(**options), make_cp_ep_plan(context=context, **options))
    )
    assert without_cp == context * with_cp


def test_expert_imbalance_adds_activations_for_the_extra_tokens():
    """Each extra token saves its input h, gate and up 2 f, and the down input f."""
    balanced, imbalanced = (
        make_cp_ep_plan(data=2, expert=2, imbalance=load, experts=MOE_KEYS, micro=3)
        for load in (1.0, 1.5)
    )
    extra_saved = 0.5 * DTYPE_BYTES * 3 * SEQ_LEN * TOP_K * (HIDDEN + 3 * FFN_HIDDEN)
    assert (
        first_block_bytes(imbalanced, saved_activation_bytes, "none")
        == first_block_bytes(balanced, saved_activation_bytes, "none") + extra_saved
    )
    # From dgrad to wgrad: the inputs, and the gradients of 2 f and of h.
    extra_for_wgrad = (
        0.5 * DTYPE_BYTES * 3 * SEQ_LEN * TOP_K * (HIDDEN + 2 * FFN_HIDDEN + FFN_HIDDEN + HIDDEN)
    )
    wgrad_bytes = [first_block_bytes(plan, wgrad_saved_bytes) for plan in (balanced, imbalanced)]
    assert wgrad_bytes[1] == wgrad_bytes[0] + extra_for_wgrad


def test_tp_saves_gathered_expert_inputs_unsharded():
    """With TP 2, expert inputs are saved in full and everything else is halved."""
    plan, without_tp = (
        make_cp_ep_plan(tensor=t, experts=MOE_KEYS, sequence=t > 1, micro=3) for t in (2, 1)
    )
    token_bytes = DTYPE_BYTES * 3 * SEQ_LEN * TOP_K
    input_bytes = token_bytes * HIDDEN
    sharded_bytes = first_block_bytes(without_tp, saved_activation_bytes, "none") - input_bytes
    assert (
        first_block_bytes(plan, saved_activation_bytes, "none") == input_bytes + sharded_bytes / 2
    )
