"""The parameters, FLOP and saved activations of MLA, counted by hand."""

import pytest

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.catalogue import create_model
from rehearsal.models.fine_tuning.linear_module_names import get_linear_modules
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Linear, Split


def _attention_operators(name, overrides=None):
    operators = create_model(name, overrides or {}).layers[-2].operators
    names = [operator.name for operator in operators]
    return operators[1 : names.index("attention residual")]


def test_deepseek_v3_attention_parameter_count_matches_a_manual_count():
    h, a, q_rank, kv_lora_rank, nope_dim, rope_dim, v_dim = 7168, 128, 1536, 512, 128, 64, 128
    query_parameters = h * q_rank + q_rank + q_rank * a * (nope_dim + rope_dim)
    kv_parameters = (
        h * (kv_lora_rank + rope_dim) + kv_lora_rank + kv_lora_rank * a * (nope_dim + v_dim)
    )
    expected = query_parameters + kv_parameters + a * v_dim * h
    assert expected == sum(op.parameters for op in _attention_operators("deepseek-v3"))


def test_deepseek_v2_lite_attention_parameter_count_matches_a_manual_count():
    # Queries are projected directly.
    h, a, kv_lora_rank, nope_dim, rope_dim, v_dim = 2048, 16, 512, 128, 64, 128
    expected = h * a * (nope_dim + rope_dim) + a * v_dim * h
    expected += h * (kv_lora_rank + rope_dim) + kv_lora_rank + kv_lora_rank * a * (nope_dim + v_dim)
    assert expected == sum(op.parameters for op in _attention_operators("deepseek-v2-lite"))


def test_tp_replicates_down_projections_and_shards_up_projections():
    splits = {
        op.name: op.split for op in _attention_operators("deepseek-v3") if isinstance(op, Linear)
    }
    assert splits == {
        "down projection": Split.NONE,
        "q up": Split.COLUMN,
        "kv up": Split.COLUMN,
        "projection": Split.ROW,
    }


@pytest.mark.parametrize("attention", ["flash", "materialized"])
def test_core_attention_flop_use_separate_key_and_value_head_dims(attention):
    operators = _attention_operators("deepseek-v3", {"attention": attention})
    core = [op for op in operators if op.name in {"attention", "scores", "context"}]
    shard = ShardSpec(samples=1)
    forward = sum(kernel.flop for op in core for kernel in op.forward(shard))
    backward = sum(kernel.flop for op in core for kernel in op.backward_input(shard))
    # Scores over 128 + 64 features, context over 128.
    expected = 2 * 128 * 4096**2 * (192 + 128)
    assert (expected, 2 * expected) == (forward, backward)


def test_flash_attention_backward_executes_five_matmuls():
    kernel = FlashAttention("attention", 4, 64, 24, is_causal=False, v_head_dim=16)
    (forward,) = kernel.forward(ShardSpec(samples=1))
    (backward,) = kernel.backward_input(ShardSpec(samples=1))

    def executed_macs(kernel):
        return kernel.batch * kernel.rows * kernel.columns * kernel.inner

    assert executed_macs(forward) == 4 * 64**2 * (24 + 16)
    # The recomputed scores, dQ and dK; then dV and dP.
    assert executed_macs(backward) == pytest.approx(4 * 64**2 * (3 * 24 + 2 * 16))
    # q and k, v and the output, two bytes each.
    assert forward.bytes_accessed == 2 * 4 * 64 * 2 * (24 + 16)


def test_value_head_dim_defaults_to_the_key_head_dim():
    shard = ShardSpec(samples=3, tp_size=2)
    default = FlashAttention("attention", 4, 64, 24, is_causal=True)
    explicit = FlashAttention("attention", 4, 64, 24, is_causal=True, v_head_dim=24)
    assert default.forward(shard) == explicit.forward(shard)
    assert default.backward_input(shard) == explicit.backward_input(shard)


@pytest.mark.parametrize(("name", "rank"), [("deepseek-v3", 1536), ("deepseek-v2-lite", 0)])
def test_mla_saved_activation_bytes_match_a_manual_count(name, rank):
    a = {"deepseek-v3": 128, "deepseek-v2-lite": 16}[name]
    h = {"deepseek-v3": 7168, "deepseek-v2-lite": 2048}[name]
    s = 4096
    # The common input; both latent vectors before and after their norms.
    latent_features = h + 2 * rank + 2 * 512
    # q, k, v and the output of all heads, and an fp32 log-sum-exp per row.
    head_features = a * (2 * 192 + 128 + 128)
    expected = 2 * s * (latent_features + head_features) + 4 * a * s
    operators = _attention_operators(name)
    assert expected == sum(op.saved_bytes(ShardSpec(samples=1)) for op in operators)
    # TP shards the heads. Only sequence parallelism shards the latents.
    tp_bytes = sum(op.saved_bytes(ShardSpec(1, tp_size=4)) for op in operators)
    assert 2 * s * (latent_features + head_features / 4) + a * s == tp_bytes
    assert expected / 4 == sum(op.saved_bytes(ShardSpec(1, 4, 4)) for op in operators)


def test_fused_down_projection_maps_to_the_two_hugging_face_modules_of_deepseek_v3():
    model = create_model("deepseek-v3", {})
    block = next(layer for layer in model.layers if layer.role == "block")
    linears = {op.name: op for op in block.operators if isinstance(op, Linear)}
    # q_lora_rank = 1536; kv_lora_rank = 512 plus qk_rope_head_dim = 64.
    assert get_linear_modules(linears["down projection"], model) == (
        ("q_a_proj", 1536),
        ("kv_a_proj_with_mqa", 576),
    )
