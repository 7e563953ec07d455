"""Small configs of Qwen4, GLM-5.3-Flash, Mistral Large 4, Muse and Hy4, with each kind of block."""

import json

import pytest

SEQUENCE_LENGTH = 256
_SMALL = {
    "num_hidden_layers": 4,
    "hidden_size": 256,
    "num_attention_heads": 4,
    "intermediate_size": 640,
    "vocab_size": 512,
    "max_position_embeddings": SEQUENCE_LENGTH,
    **dict.fromkeys(("pad_token_id", "bos_token_id", "eos_token_id"), 0),
}
_GQA = _SMALL | {"num_key_value_heads": 2, "head_dim": 64}
_EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 96}
_QWEN4 = _GQA | {
    "hc_lowrank": 40,
    "indexer_n_heads": 2,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 64,
    "indexer_budget": SEQUENCE_LENGTH,
    "indexer_compress_ratio": 4,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
}
_QWEN4_MOE = _QWEN4 | _EXPERTS | {"num_experts": 8, "shared_expert_intermediate_size": 80}
_NGRAMS = {"ple_layer_ids": [2, 3], "ngram_vocab_size_base": 100, "ple_embed_dim": 192}
_MLA = _SMALL | _EXPERTS
_MLA |= {
    "num_key_value_heads": 4,
    "n_routed_experts": 8,
    "kv_lora_rank": 48,
    "qk_nope_head_dim": 64,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "index_n_heads": 2,
    "index_head_dim": 96,
    "index_topk": SEQUENCE_LENGTH,
}
_HY_V4 = _MLA | {"q_lora_rank": 80}
_MUSE = _GQA | {"sliding_window": SEQUENCE_LENGTH}
TEXT_CONFIGS = {
    "glm5_next": _MLA
    | {"q_lora_rank": 80, "qk_rope_head_dim": 0, "qk_nope_head_dim": 128}
    | {"linear_num_heads": 4, "linear_head_dim": 128},
    "hy_v4": _HY_V4,
    "hy_v4_vl": _HY_V4,
    "mistral_large4": _MLA | {"kv_source_layers": [0, 1, 1, 3], "index_topk_pattern": "FFSF"},
    "muse_glimmer": _MUSE,
    "muse_spark": _MUSE | _EXPERTS | {"num_local_experts": 8, "moe_hidden_size": 128},
    "qwen4": _QWEN4,
    "qwen4_exp": _QWEN4_MOE | _NGRAMS,
    "qwen4_moe": _QWEN4_MOE,
}
_TEXT_ONLY_TYPES = ("hy_v4",)


def build_config(model_type, **keys):
    """Return a small model's config as a user would write it, without the class's defaults."""
    text_config = TEXT_CONFIGS[model_type] | keys
    if model_type in _TEXT_ONLY_TYPES:
        return {"model_type": model_type, **text_config}
    config = {"model_type": model_type, "text_config": text_config}
    if model_type == "muse_spark":
        config["audio_config"] = {"out_hidden_size": text_config["hidden_size"]}
    return config


def complete_config(config):
    """Return a config as Transformers saves it."""
    transformers = pytest.importorskip("transformers")
    settings = json.loads(json.dumps(config))  # the class changes its arguments
    return json.loads(transformers.AutoConfig.for_model(**settings).to_json_string())
