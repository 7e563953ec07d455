"""The FLOP, memory and all-to-all sizes of mixture-of-experts layers."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.models.catalogue import create_model
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import ExpertShardSpec, ShardSpec
from rehearsal.models.operators import Linear, Split
from rehearsal.models.overrides import _propagate_ffn_to_experts

DIMENSIONS = {
    "layers": 2,
    "hidden": 64,
    "heads": 4,
    "sequence_length": 128,
    "vocabulary": 1000,
    "feed_forward": 96,
}
MOE_KEYS = {"experts": 8, "top_k": 2}


def _find_operators(model, operator_type, index=-2):
    return [op for op in model.layers[index].operators if isinstance(op, operator_type)]


def _all_kernels(operator, shard):
    return (
        *operator.forward(shard),
        *operator.backward_input(shard),
        *operator.backward_weight(shard),
    )


@pytest.mark.parametrize(
    "name", ["mixtral-8x7b", "deepseek-v2-lite", "deepseek-v3", "qwen3-30b-a3b"]
)
def test_flop_are_six_per_active_weight_and_token_plus_attention(name):
    model = create_model(name)
    seq_len, num_layers = model.tokens_per_sample, model.num_blocks
    # Count only GEMM weights, not the embedding or norm weights.
    non_gemm_parameters = sum(
        op.parameters
        for layer in model.layers
        for op in layer.operators
        if not isinstance(op, Linear | ExpertLinear)
    )
    gemm_parameters = model.active_parameters - non_gemm_parameters
    attention = next(op for op in model.layers[1].operators if op.name == "attention")
    head_dims = attention.head_dim + (attention.v_head_dim or attention.width)
    attention_flop = 6 * num_layers * attention.heads * seq_len**2 * head_dims
    flop = model.forward_flop() + model.backward_flop()
    assert 6 * seq_len * gemm_parameters + attention_flop == pytest.approx(flop, rel=1e-12)


def test_mixtral_flop_match_a_manual_count():
    model = create_model("mixtral-8x7b")
    seq_len = model.tokens_per_sample
    # q and output 4096, k and v 1024 wide; router; two experts of three matrices.
    block_weights = 4096 * (2 * 4096 + 2 * 1024) + 4096 * 8 + 2 * 3 * 4096 * 14336
    attention_macs = 2 * 4096 * seq_len
    expected = 2 * seq_len * (32 * (block_weights + attention_macs) + 4096 * 32000)
    assert expected == model.forward_flop()


def test_routing_to_all_experts_has_the_flop_of_one_wide_mlp_plus_the_router():
    dense = create_model("llama", {**DIMENSIONS, "feed_forward": 4 * 96})
    moe_keys = {**DIMENSIONS, "experts": 4, "top_k": 4}
    model = create_model("llama", moe_keys)
    router_flop = 2 * 2 * 128 * 64 * 4
    assert dense.forward_flop() + router_flop == model.forward_flop()
    assert dense.parameters + 2 * 64 * 4 == model.parameters
    assert model.parameters == model.active_parameters


@given(
    ep_size=st.sampled_from([1, 2, 4, 8]),
    tp_size=st.sampled_from([1, 2, 4]),
    capacity_factor=st.sampled_from([0.5, 1.0, 1.25, 2.0]),
)
@settings(derandomize=True, deadline=None, max_examples=40)
def test_flop_per_gpu_do_not_depend_on_ep_size(ep_size, tp_size, capacity_factor):
    model = create_model("llama", {**DIMENSIONS, **MOE_KEYS, "capacity_factor": capacity_factor})
    for operator in _find_operators(model, ExpertLinear):
        local_kernels = _all_kernels(operator, ShardSpec(2, tp_size))
        ep_kernels = _all_kernels(operator, ShardSpec(2, tp_size, experts=ExpertShardSpec(ep_size)))
        for local_kernel, ep_kernel in zip(local_kernels, ep_kernels, strict=True):
            assert local_kernel.flop == ep_kernel.flop
            assert local_kernel.batch == ep_size * ep_kernel.batch
            executed_flop = (
                ep_kernel.batch * 2 * ep_kernel.rows * ep_kernel.columns * ep_kernel.inner
            )
            assert executed_flop == ep_kernel.flop * max(1.0, capacity_factor)
        assert operator.saved_bytes(ShardSpec(2)) == operator.saved_bytes(
            ShardSpec(2, experts=ExpertShardSpec(ep_size))
        )


def test_grouped_gemm_dimensions_follow_ep_and_tp_sizes():
    model = create_model("llama", {**DIMENSIONS, **MOE_KEYS})
    up, down = _find_operators(model, ExpertLinear)
    (forward,) = up.forward(ShardSpec(samples=3, tp_size=2, experts=ExpertShardSpec(4)))
    # 3 samples of 128 tokens, top-2, from four GPUs, over eight experts.
    assert (forward.rows, forward.batch) == (3 * 128 * 2 * 4 / 8, 2)
    assert (forward.inner, forward.columns) == (64, 2 * 96 / 2)
    (forward,) = down.forward(ShardSpec(samples=3, tp_size=2, experts=ExpertShardSpec(4)))
    assert (forward.inner, forward.columns) == (96 / 2, 64)


def test_capacity_factor_above_one_pads_rows_and_below_one_reduces_flop():
    balanced, padded, dropping = (
        _find_operators(
            create_model("llama", {**DIMENSIONS, **MOE_KEYS, "capacity_factor": factor}),
            ExpertLinear,
        )[0]
        for factor in (1, 1.5, 0.5)
    )
    shard = ShardSpec(samples=1)
    (balanced_gemm,), (padded_gemm,), (dropping_gemm,) = (
        op.forward(shard) for op in (balanced, padded, dropping)
    )
    assert (padded_gemm.flop, padded_gemm.rows) == (balanced_gemm.flop, 1.5 * balanced_gemm.rows)
    assert (dropping_gemm.flop, dropping_gemm.rows) == (
        0.5 * balanced_gemm.flop,
        0.5 * balanced_gemm.rows,
    )
    assert padded_gemm.bytes_accessed > balanced_gemm.bytes_accessed > dropping_gemm.bytes_accessed


def test_dispatch_and_combine_exchange_top_k_rows_per_token():
    model = create_model("mixtral-8x7b")
    dispatch, combine = _find_operators(model, TokenExchange)
    assert [op.direction for op in (dispatch, combine)] == ["dispatch", "combine"]
    shard = ShardSpec(samples=2)
    # 2 bytes, 2 samples, 4096 tokens, 2 experts, 4096 features
    assert dispatch.exchanged_bytes(shard) == 2 * 2 * 4096 * 2 * 4096
    assert combine.exchanged_bytes(shard) == dispatch.exchanged_bytes(shard)
    assert dispatch.token_bytes(shard) == 2 * 2 * 4096 * 4096
    sp_shard = replace(shard, tp_size=2, sp_size=2)
    assert 2 * dispatch.exchanged_bytes(sp_shard) == dispatch.exchanged_bytes(shard)


def test_moe_saves_its_input_once_and_the_expert_activations():
    shape = {**DIMENSIONS, **MOE_KEYS, "expert_feed_forward": 48, "shared_experts": 2}
    operators = create_model("llama", shape).layers[1].operators
    names = [op.name for op in operators]
    moe_operators = operators[names.index("mlp norm") :]
    s, h, k, f = 128, 64, 2, 48
    # Input of the norm and of the router; fp32 weights of eight experts.
    router_bytes = 2 * s * h + 2 * s * h + 4 * s * 8
    # Dispatched tokens, gate and up outputs, and the input of down. Shared experts save the same
    # except for the tokens.
    routed_bytes = 2 * k * s * (h + 2 * f + f)
    shared_bytes = 2 * s * (2 * 2 * f + 2 * f)
    saved_bytes = sum(op.saved_bytes(ShardSpec(1)) for op in moe_operators)
    assert router_bytes + routed_bytes + shared_bytes == saved_bytes


def test_tp_shards_qk_norms_but_not_their_weights():
    operators = create_model("qwen3-30b-a3b").layers[1].operators
    norms, weights = (op for op in operators if op.name.startswith("head "))
    assert (norms.split, norms.parameters) == (Split.INNER, 0)
    assert (weights.split, weights.parameters) == (Split.NONE, 2 * 128)
    # 32 + 4 heads of 128 features, read and written.
    (kernel,) = norms.forward(ShardSpec(samples=1, tp_size=4))
    assert kernel.bytes_accessed == 2 * 2 * 4096 * (32 + 4) * 128 / 4
    assert weights.forward(ShardSpec(samples=1)) == ()


def test_deepseek_v3_has_three_dense_blocks_before_its_moe_blocks():
    model = create_model("deepseek-v3")
    block_names = [layer.name for layer in model.layers if layer.role == "block"]
    assert block_names == ["dense block"] * 3 + ["block"] * 58
    dense = model.layers[1]
    assert dense.expert_parameters == 0
    assert dense.parameters == dense.active_parameters
    ffn_sizes = {op.in_features for op in dense.operators if op.name == "down"}
    assert ffn_sizes == {18432}
    assert model.layers[4].expert_parameters == 256 * 3 * 7168 * 2048
    assert len({id(layer) for layer in model.layers}) == 4


def test_tp_replicates_the_router_and_shards_the_experts():
    splits = {
        op.name: op.split
        for op in create_model("deepseek-v2-lite").layers[-2].operators
        if isinstance(op, Linear | ExpertLinear)
    }
    assert splits["router"] is Split.NONE
    assert splits["experts gate up"] is splits["shared gate up"] is Split.COLUMN
    assert splits["experts down"] is splits["shared down"] is Split.ROW


@pytest.mark.parametrize(
    ("name", "overrides", "message"),
    [
        ("mixtral-8x7b", {"top_k": 9}, r"top_k: 9 exceeds the number of experts"),
        ("mixtral-8x7b", {"experts": 0}, r"experts: 0 is below 1"),
        ("mixtral-8x7b", {"dense_layers": 33}, r"dense_layers: 33 exceeds the number of layers"),
        ("mixtral-8x7b", {"capacity_factor": 0}, r"capacity_factor: 0.0 is not pos"),
        ("mixtral-8x7b", {"capacity_factor": "1"}, r"capacity_factor: '1' is not a n"),
        ("llama2-7b", {"top_k": 2}, r"experts: missing; a mixture of experts needs"),
        ("gpt2", MOE_KEYS, r"experts: MoE layers are not supported for the gpt"),
        ("llama2-7b", {"kv_lora_rank": 64}, r"qk_nope_head_dim: missing; latent attention needs"),
        ("deepseek-v3", {"kv_heads": 8}, r"kv_heads: latent .* with GQA"),
        ("deepseek-v3", {"kv_lora_rank": 0}, r"kv_lora_rank: 0 is below 1"),
        ("qwen3-30b-a3b", {"feed_forward": 8}, r"feed_forward: has no effect, bec"),
    ],
)
def test_invalid_moe_or_mla_dimension_raises_error_naming_the_key(name, overrides, message):
    with pytest.raises(ValueError, match=message):
        create_model(name, overrides)


def test_feed_forward_override_applies_to_experts_of_the_same_width():
    model = create_model("mixtral-8x7b", {"feed_forward": 1024})
    assert {op.in_features for op in _find_operators(model, ExpertLinear)} == {4096, 1024}
    model = create_model("deepseek-v3", {"feed_forward": 1024})
    assert {op.in_features for op in _find_operators(model, ExpertLinear)} == {7168, 2048}


def test_feed_forward_override_does_not_resize_wider_experts():
    overrides = {"feed_forward": 1024, "expert_feed_forward": 20480}
    shape = create_model("deepseek-v3", overrides).shape
    dimensions = {"feed_forward": 512}
    _propagate_ffn_to_experts(shape, dimensions)
    assert dimensions == {"feed_forward": 512}
