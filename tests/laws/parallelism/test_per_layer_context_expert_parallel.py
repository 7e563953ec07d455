"""Per-layer overrides of context and expert parallelism in a small Llama."""

import pytest

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    GRAD_BYTES,
    HEAD_DIM,
    HIDDEN,
    KV_HEADS,
    MOE_KEYS,
    SEQ_LEN,
    make_cp_ep_plan,
)
from tests.samples.small_plans import profile_with_slowdown

MICRO_BATCH, MICROBATCHES, LAYERS, CP_SIZE = 3, 5, 4, 4
LOCAL_KV_BYTES = 2 * DTYPE_BYTES * MICRO_BATCH * (SEQ_LEN // CP_SIZE) * KV_HEADS * HEAD_DIM
PARAMS_PER_EXPERT = 3 * HIDDEN * FFN_HIDDEN
NUM_EXPERTS, TOP_K = MOE_KEYS["experts"], MOE_KEYS["top_k"]
MOE_OPTIONS = {"experts": MOE_KEYS}
BOTH_ENGINES = pytest.mark.parametrize("engine", ["analytical", "event"])


def plan_with_rules(*rules, **options):
    """Build a small Llama plan with per-block `rules`."""
    sizes = {"micro": MICRO_BATCH, "microbatches": MICROBATCHES, "layers": LAYERS}
    layer_rules = [{"match": "block", **rule} for rule in rules]
    return make_cp_ep_plan(**(sizes | options)).replace({"parallelism.layers": layer_rules})


def layer_comm_totals(plan, engine):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    comm_rows = simulate(plan, engine=engine).ledger
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


@BOTH_ENGINES
def test_mixing_ring_and_all_gather_attention_sends_each_methods_kv_bytes(engine):
    """Two blocks all-gather KV in both passes and reduce-scatter its gradient.

    The other two send c - 1 KV blocks forward and 2 (c - 1) backward, in c messages.
    """
    totals = layer_comm_totals(
        plan_with_rules({"blocks": "::2", "context_method": "all-gather"}, context=CP_SIZE), engine
    )
    num_calls = LAYERS // 2 * MICROBATCHES
    assert totals["all-gather", "context"] == (
        num_calls * 2 * CP_SIZE * LOCAL_KV_BYTES,
        num_calls * 2,
    )
    assert totals["reduce-scatter", "context"] == (num_calls * CP_SIZE * LOCAL_KV_BYTES, num_calls)
    ring_bytes = num_calls * 3 * (CP_SIZE - 1) * LOCAL_KV_BYTES
    assert totals["neighbour-exchange", "context"] == (ring_bytes, num_calls * (2 * CP_SIZE - 1))


@BOTH_ENGINES
@pytest.mark.parametrize(("recompute", "forwards"), [("none", 1), ("full", 2)])
def test_blocks_without_cp_all_gather_their_input(recompute, forwards, engine):
    """Three of 4 blocks all-gather their input in every forward pass.

    They reduce-scatter its gradient and exchange no KV. Only the fourth uses the ring.
    """
    totals = layer_comm_totals(
        plan_with_rules({"blocks": ":3", "context": 1}, context=CP_SIZE, recompute=recompute),
        engine,
    )
    num_calls, size = 3 * MICROBATCHES, DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * HIDDEN
    num_gathers = num_calls * forwards
    assert totals["all-gather", "context"] == (num_gathers * size, num_gathers)
    assert totals["reduce-scatter", "context"] == (num_calls * size, num_calls)
    ring_bytes = MICROBATCHES * (forwards + 2) * (CP_SIZE - 1) * LOCAL_KV_BYTES
    num_ring_messages = MICROBATCHES * (forwards * (CP_SIZE - 1) + CP_SIZE)
    assert totals["neighbour-exchange", "context"] == (ring_bytes, num_ring_messages)


def test_blocks_without_cp_save_full_sequence_activations():
    """Each block saves c times the tokens; with recomputation, one block at a time."""
    base_options = {"layers": 2, "microbatches": 1, "micro": 1, "context": CP_SIZE}
    rule = {"blocks": ":", "context": 1}

    fp32_grads = {"training.gradient_precision": "fp32"}  # no copy in the optimizer

    def activation_bytes(*rules, **options):
        plan = plan_with_rules(*rules, **base_options, **options).replace(fp32_grads)
        return peak_breakdown_and_rank(build_job(freeze_plan(plan)))[0].activations

    block = plan_with_rules(**base_options).build_model().layers[1]
    sharded_bytes = saved_activation_bytes(
        block, ShardSpec(samples=1 / CP_SIZE, cp_size=CP_SIZE), "none"
    )
    extra_bytes = saved_activation_bytes(block, ShardSpec(samples=1), "none") - sharded_bytes
    assert activation_bytes(rule) - activation_bytes() == 2 * extra_bytes
    full_recompute = {"recompute": "full"}
    assert (
        activation_bytes(rule, **full_recompute) - activation_bytes(**full_recompute) == extra_bytes
    )


@BOTH_ENGINES
def test_layers_with_replicated_experts_send_no_tokens(engine):
    """Three of 4 blocks shard their experts over e = 4 of d = 8 GPUs.

    Each has four all-to-alls per micro-batch in each of d / e groups, and all-reduces its expert
    gradients over d / e GPUs. The fourth block's experts join the dense all-reduce.
    """
    d, e = 8, 4
    totals = layer_comm_totals(
        plan_with_rules({"blocks": "-1", "expert": 1}, data=d, expert=e, **MOE_OPTIONS), engine
    )
    baseline = layer_comm_totals(plan_with_rules(data=d, expert=e, **MOE_OPTIONS), engine)
    num_calls = 4 * (LAYERS - 1) * MICROBATCHES * d // e
    size = DTYPE_BYTES * MICRO_BATCH * SEQ_LEN * TOP_K * HIDDEN
    assert totals["all-to-all", "expert"] == (num_calls * size, num_calls)
    expert_shard_bytes = GRAD_BYTES * NUM_EXPERTS * PARAMS_PER_EXPERT // e
    num_groups = e  # of d / e devices with the same experts
    assert totals["all-reduce", "expert-data"][0] == num_groups * (LAYERS - 1) * expert_shard_bytes
    extra_bytes = totals["all-reduce", "data"][0] - baseline["all-reduce", "data"][0]
    assert extra_bytes == GRAD_BYTES * NUM_EXPERTS * PARAMS_PER_EXPERT


def test_layers_without_ep_hold_all_experts_on_each_gpu():
    d, e = 8, 4

    def weight_bytes(*rules):
        plan = plan_with_rules(*rules, data=d, expert=e, **MOE_OPTIONS)
        return peak_breakdown_and_rank(build_job(freeze_plan(plan)))[0].weights

    extra_bytes = weight_bytes({"blocks": "-1", "expert": 1}) - weight_bytes()
    assert extra_bytes == DTYPE_BYTES * NUM_EXPERTS * PARAMS_PER_EXPERT * (1 - 1 / e)


@pytest.mark.parametrize("zero", [0, 1, 2, 3])
@pytest.mark.parametrize(
    "rule",
    [{"context": 1}, {"context_method": "all-gather"}, {"expert": 1}, {"expert": 1, "context": 1}],
)
def test_per_layer_cp_and_ep_keep_time_and_bytes_when_every_rank_is_simulated(rule, zero):
    plan = plan_with_rules(
        {"blocks": "::2", **rule},
        pipeline=2,
        context=2,
        data=2,
        expert=2,
        overlap=True,
        **MOE_OPTIONS,
    ).replace({"parallelism.zero": zero})
    # A folded op that waits for its host spreads the overlap slowdown evenly.
    profile = profile_with_slowdown(plan)
    folded = simulate(plan, profile=profile)
    unfolded = simulate(plan, engine="event", is_folded=False, profile=profile)
    assert unfolded.step_time_s == pytest.approx(folded.step_time_s, rel=1e-9)
    assert unfolded.ledger == folded.ledger


def test_layer_rule_that_restates_the_defaults_keeps_the_step_time():
    rule = {"context": 1, "expert": 1, "tensor": 1, "match": "dense block"}
    experts = {**MOE_KEYS, "dense_layers": 1}
    del rule["expert"], rule["tensor"]
    with_rule = plan_with_rules(rule, data=2, experts=experts)
    without_rule = plan_with_rules(data=2, experts=experts)
    assert simulate(with_rule).step_time_s == simulate(without_rule).step_time_s
