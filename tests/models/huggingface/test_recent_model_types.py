"""Model types that reuse the layers of others, against small models of transformers."""

import json

import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.models.attention_layers.kv_cache import count_state_elements, list_cached_tokens
from rehearsal.models.built_in.open_weight_models import build_config
from rehearsal.models.catalogue import create_model
from rehearsal.models.huggingface import build_from_config

LAYERS, HIDDEN = 4, 64
SMALL = {
    "num_hidden_layers": LAYERS,
    "hidden_size": HIDDEN,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "intermediate_size": 96,
    "vocab_size": 100,
    "pad_token_id": 0,
}
MAMBA = {"mamba_n_heads": 8, "mamba_d_state": 16}
GRANITE = MAMBA | {
    "layer_types": ["mamba", "attention", "mamba", "mamba"],
    "shared_intermediate_size": 80,
}
ERNIE = {"moe_num_experts": 4, "moe_k": 2, "moe_intermediate_size": 24}
MOE = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 24}
AXK1 = MOE | {"n_routed_experts": 4, "q_lora_rank": 24, "kv_lora_rank": 16, "v_head_dim": 8}
AXK1 |= {"qk_nope_head_dim": 8, "qk_rope_head_dim": 4, "num_key_value_heads": 4}
JAMBA = {"attn_layer_period": 4, "attn_layer_offset": 2, "num_experts": 4}
JAMBA |= {"expert_layer_period": 2, "expert_layer_offset": 1, "num_experts_per_tok": 2}
LARA = MOE | {
    "layer_types": ["linear_attention", "sliding_attention", "full_attention", "full_attention"],
    "shared_expert_intermediate_size": 40,
    **dict.fromkeys(("linear_num_key_heads", "linear_num_value_heads"), 2),
    **dict.fromkeys(("linear_key_head_dim", "linear_value_head_dim"), 8),
}
LFM2 = {"conv_L_cache": 3, "layer_types": ["conv", "full_attention", "conv", "conv"]}
LFM3 = LFM2 | {"layer_types": ["conv", "full_attention", "sliding_attention", "conv"]}
PHI_ENCODERS = {"vision_config": {"num_hidden_layers": 1}, "audio_config": {"num_blocks": 1}}


def build(config):
    return build_from_config(json.dumps(config), {"sequence_length": 64})


@pytest.mark.extras
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("model_type", "keys", "excess_per_block"),
    [
        ("apertus", {}, -2),  # xIELU's two scalars
        ("axk1", AXK1, 0),
        ("bamba", MAMBA | {"attn_layer_indices": [1], "mamba_proj_bias": True}, 0),
        ("cohere_compass_text", {"rope_parameters": {"full_attention": None}}, 0),
        ("ernie4_5_moe", ERNIE, 0),
        ("ernie4_5_moe", ERNIE | {"moe_layer_interval": 2, "moe_layer_end_index": 2}, 0),
        ("falcon_h1", MAMBA | {"mamba_d_ssm": 96, "mamba_rms_norm": True}, 0),
        ("granitemoehybrid", GRANITE | {"num_local_experts": 4, "num_experts_per_tok": 2}, 0),
        ("granitemoehybrid", GRANITE | {"num_local_experts": 0, "num_experts_per_tok": 0}, 0),
        ("hunyuan_v1_dense", {}, 0),
        ("hunyuan_v1_moe", {"num_experts": 4, "moe_topk": [2] * LAYERS}, 0),
        ("jamba", JAMBA, 0),
        ("jamba", JAMBA | {"num_experts": 1, "mamba_dt_rank": 6}, 0),
        ("lara_mini", LARA, 0),
        ("lfm2", LFM2 | {"conv_bias": True, "block_ffn_dim_multiplier": 4.5}, 0),
        ("lfm2", LFM2 | {"block_auto_adjust_ff_dim": False, "tie_embedding": False}, 0),
        ("lfm2", {"conv_L_cache": 3, "full_attn_idxs": [2], "block_ff_dim": 600}, 0),
        ("lfm2_moe", LFM2 | MOE, 0),
        ("lfm3", LFM3, 0),
        ("lfm3", LFM3 | {"use_sandwich_norm": False, "use_attention_gate": False}, 0),
        ("nanochat", {"attention_bias": True}, 0),
        ("phi4_multimodal", PHI_ENCODERS, 0),
    ],
)
def test_parameter_count_matches_transformers(model_type, keys, excess_per_block):
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    model = build({"model_type": model_type, **SMALL, **keys})
    config = transformers.AutoConfig.for_model(model_type, **(SMALL | keys))
    with torch.device("meta"):
        reference = transformers.AutoModelForCausalLM.from_config(config)
    count = sum(
        weight.numel()
        for name, weight in reference.named_parameters()
        if weight.requires_grad and "embed_tokens_extend" not in name  # Phi-4's encoders
    )
    assert model.parameters == count + LAYERS * excess_per_block
    assert build(config.to_dict()).parameters == model.parameters


@pytest.mark.parametrize(
    ("name", "text_config"),
    [
        ("llava1.5-7b", {"model_type": "llama", "vocab_size": 32064}),
        (
            "gemma3-4b",
            {
                "model_type": "gemma3_text",
                "num_hidden_layers": 34,
                "hidden_size": 2560,
                "intermediate_size": 10240,
            },
        ),
    ],
)
def test_text_config_may_omit_the_defaults_of_its_class(name, text_config):
    config = build_config(name) | {"text_config": text_config}
    assert build(config).parameters == create_model(name).parameters


def test_hidden_size_at_the_top_level_does_not_hide_the_text_config():
    config = build_config("internvl3-1b") | {"hidden_size": 896}
    assert build(config).parameters == create_model("internvl3-1b").parameters


def test_omni_model_is_read_as_its_thinker():
    name = "qwen3-omni-30b-a3b"
    model = build({"model_type": "qwen3_omni_moe", "thinker_config": build_config(name)})
    assert model.parameters == create_model(name).parameters
    assert model.shape.unmodelled_encoders


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"model_type": "gemma3n_text"}, "AltUp"),
        ({"model_type": "muse_glimmer_assistant"}, "draft layers"),
        ({"model_type": "lfm2", **LFM2, "layer_types": ["mamba"]}, "'mamba' is not one of"),
        ({"model_type": "hunyuan_v1_moe", "moe_topk": [1, 2]}, "moe_topk: must be the same"),
    ],
)
def test_refusal_names_what_is_not_modelled(keys, message):
    with pytest.raises(ValueError, match=message):
        build(SMALL | keys)


def test_each_kind_of_lfm3_block_has_its_own_cache():
    shape = build({"model_type": "lfm3", **SMALL, **LFM3}).shape
    assert count_state_elements(shape, 1) == 2 * HIDDEN * (LFM3["conv_L_cache"] - 1)
    assert [tokens.window for tokens in list_cached_tokens(shape, 1)] == [0, 256]


@pytest.mark.parametrize(("model_type", "keys"), [("jamba", JAMBA), ("lfm2", LFM2)])
def test_context_parallelism_is_refused_for_mixers_without_heads(tmp_path, model_type, keys):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type, **SMALL, **keys}))
    tables = {
        "model": {"file": str(tmp_path), "sequence_length": 64},
        "batch": {"micro": 1, "global": 1},
        "parallelism": {"context": 2},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 2},
    }
    with pytest.raises(PlanError, match="short convolutions is not modelled"):
        simulate(Plan.from_mapping(tables))
