"""Per-operator selective checkpointing against manually derived byte counts.

The block is a small Llama: hidden size h = 64, 4 KV heads of 8 (KV width g = 32) and FFN size f =
96. Its GEMMs are Q, K, V, output projection, gate, up and down. Every second one is recomputed.
"""

import pytest

from rehearsal.calibration.scoring.predictions import predict_training
from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.simulator.lowering.layers.checkpoint_policy import iter_recomputed_operators
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop, model_flop
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.cp_ep_plans import (
    DTYPE_BYTES,
    FFN_HIDDEN,
    HEAD_DIM,
    HEADS,
    HIDDEN,
    KV_HEADS,
    SEQ_LEN,
    comm_totals,
    make_cp_ep_plan,
)

KV_WIDTH = KV_HEADS * HEAD_DIM
LOGSUMEXP_BYTES = 4 * HEADS * SEQ_LEN
FLASH = {"attention": "flash"}
BLOCK = make_cp_ep_plan(model=FLASH).build_model().layers[1]


def test_per_op_checkpointing_saves_output_of_every_second_gemm():
    """Saved: input h, Q h, V g, attention h and its logsumexp, gate f, down h.

    No backward pass reads the last one, so the compiler drops it.
    """
    saved_bytes = (
        DTYPE_BYTES * SEQ_LEN * (HIDDEN + HIDDEN + KV_WIDTH + HIDDEN + FFN_HIDDEN + HIDDEN)
        + LOGSUMEXP_BYTES
    )
    assert saved_activation_bytes(BLOCK, ShardSpec(samples=1), "operators") == saved_bytes
    compiled = saved_activation_bytes(BLOCK, ShardSpec(samples=1), "compiled-operators")
    assert compiled == saved_bytes - DTYPE_BYTES * SEQ_LEN * HIDDEN


def test_tp_ranks_save_partial_sums_and_reduce_scatter_outputs():
    """With TP 4, the input, Q, V, attention and gate are sharded.

    The down GEMM's output is a partial sum over all tokens. The reduce-scattered outputs of down
    and of the projection are saved too.
    """
    tp_size = 4
    shard = ShardSpec(samples=1, tp_size=tp_size, sp_size=tp_size)
    sharded_bytes = (
        DTYPE_BYTES * SEQ_LEN * (HIDDEN + HIDDEN + KV_WIDTH + HIDDEN + FFN_HIDDEN) + LOGSUMEXP_BYTES
    )
    expected = (
        sharded_bytes / tp_size
        + DTYPE_BYTES * SEQ_LEN * HIDDEN
        + 2 * DTYPE_BYTES * SEQ_LEN * HIDDEN / tp_size
    )
    assert saved_activation_bytes(BLOCK, shard, "operators") == expected


def test_per_op_checkpointing_recomputes_key_output_and_up_projections():
    shard = ShardSpec(samples=1)
    gemms = [op for op, _ in iter_recomputed_operators(BLOCK, shard) if op.parameters > HIDDEN]
    assert [op.out_features for op in gemms] == [KV_WIDTH, HIDDEN, FFN_HIDDEN]
    assert sum(kernel.flop for op in gemms for kernel in op.forward(shard)) == 2 * SEQ_LEN * (
        HIDDEN * KV_WIDTH + HIDDEN * HIDDEN + HIDDEN * FFN_HIDDEN
    )


def test_maxtext_policies_save_qkv_or_everything_up_to_projection():
    """Saved: input h, Q h, K and V g; then also attention and its projection."""
    shard = ShardSpec(samples=1)
    qkv_bytes = DTYPE_BYTES * SEQ_LEN * (HIDDEN + HIDDEN + 2 * KV_WIDTH)
    assert saved_activation_bytes(BLOCK, shard, "all-but-qkv") == qkv_bytes
    saved_bytes = qkv_bytes + 2 * DTYPE_BYTES * SEQ_LEN * HIDDEN + LOGSUMEXP_BYTES
    assert saved_activation_bytes(BLOCK, shard, "feed-forward") == saved_bytes

    def recomputed_gemm_widths(recompute):
        recomputed = iter_recomputed_operators(BLOCK, shard, recompute)
        return [op.out_features for op, _ in recomputed if op.parameters > HIDDEN]

    assert recomputed_gemm_widths("all-but-qkv") == [HIDDEN, 2 * FFN_HIDDEN]
    assert recomputed_gemm_widths("feed-forward") == [2 * FFN_HIDDEN]


@pytest.mark.parametrize(
    ("experts", "measured_bytes", "tolerance"),
    [({}, 364_544, 0), ({"experts": 4, "top_k": 2}, 243_736, 0.04)],
)
def test_elementwise_checkpointing_saves_what_torchtitan_does(experts, measured_bytes, tolerance):
    """Live tensors per layer, measured in torchtitan 0.4.0. Its router's are not modelled."""
    sizes = {"hidden": 64, "heads": 4, "kv_heads": 2, "feed_forward": 192, "sequence_length": 128}
    model = create_model("llama", {"layers": 1, "vocabulary": 64, **sizes, **experts})

    saved_bytes = saved_activation_bytes(model.layers[1], ShardSpec(samples=2), "elementwise")

    assert saved_bytes == pytest.approx(measured_bytes, rel=tolerance)


def test_elementwise_checkpointing_repeats_no_dense_gemm_and_no_attention():
    recomputed = iter_recomputed_operators(BLOCK, ShardSpec(samples=1), "elementwise")
    operators = [operator for operator, _ in recomputed]
    assert operators
    assert not any(op.parameters > HIDDEN or op.is_core_attention for op in operators)


def test_materialized_attention_is_recomputed():
    """Without flash attention, its output is recomputed and no logsumexp is saved."""
    (_, block, *_) = make_cp_ep_plan(model={"attention": "materialized"}).build_model().layers
    shard = ShardSpec(samples=1)
    saved_bytes = DTYPE_BYTES * SEQ_LEN * (HIDDEN + HIDDEN + 2 * KV_WIDTH + HIDDEN)
    assert saved_activation_bytes(block, shard, "feed-forward") == saved_bytes
    recomputed = iter_recomputed_operators(block, shard, "feed-forward")
    assert {"scores", "softmax", "context"} <= {op.name for op, _ in recomputed}


@pytest.mark.parametrize("recompute", ["operators", "compiled-operators"])
def test_flop_and_time_include_recomputed_operators(recompute):
    plan = make_cp_ep_plan(model=FLASH, layers=2, recompute=recompute)
    recomputed_flop = 2 * SEQ_LEN * (HIDDEN * KV_WIDTH + HIDDEN * HIDDEN + HIDDEN * FFN_HIDDEN)
    job = build_job(freeze_plan(plan))
    samples = plan.batch.global_
    assert hardware_flop(job) == model_flop(job) + samples * 2 * recomputed_flop
    times = [
        predict_training(make_cp_ep_plan(model=FLASH, layers=2, recompute=policy)).step_time_s
        for policy in ("none", recompute, "full")
    ]
    assert times == sorted(times)


def test_per_op_checkpointing_repeats_no_communication_under_sequence_parallelism():
    baseline = make_cp_ep_plan(model=FLASH, tensor=2, sequence=True)
    selective = make_cp_ep_plan(model=FLASH, tensor=2, sequence=True, recompute="operators")
    assert comm_totals(selective) == comm_totals(baseline)


def test_per_op_checkpointing_peak_memory_is_between_no_and_full_checkpointing():
    peak_bytes = [
        peak_breakdown_and_rank(
            build_job(freeze_plan(make_cp_ep_plan(model=FLASH, layers=8, recompute=policy)))
        )[0].total
        for policy in ("full", "compiled-operators", "operators", "none")
    ]
    assert peak_bytes == sorted(peak_bytes)
