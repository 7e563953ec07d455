"""Parse the configs of Llama-like models.

A table lists how each configuration class differs from Llama's. Experts, sliding windows, linear
attention and MLA are parsed in the same way for all.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

from rehearsal.models.attention_layers.state_space_scan import ChunkedScanShape
from rehearsal.models.huggingface.common_keys import ParsedConfig, num_heads, parse_common_keys
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.per_block_overrides import (
    BlockOverrides,
    apply_block_overrides,
    dense_block_overrides,
    parse_layer_types,
    parse_moe_layers,
    shared_indexer_overrides,
)
from rehearsal.models.huggingface.rotary_layers import RotaryRule, parse_rotary_fraction
from rehearsal.models.transformer_layers.transformer_shape import (
    IndexerShape,
    MlaShape,
    MoeShape,
    TransformerShape,
)
from rehearsal.models.transformer_layers.transformer_traits import TRAITS_BY_FAMILY

LLAMA_TRAITS = TRAITS_BY_FAMILY["llama"]
_GEMMA_DEFAULTS = {"head_dim": 256, "tie_word_embeddings": True}
_BIAS_FREE_LAYER_NORM = {"norm": "layer", "has_norm_bias": False}


class LlamaVariant(NamedTuple):
    """How an architecture differs from Llama.

    Fields:
        traits: Overrides of `TransformerTraits` fields.
        defaults: Defaults of its Hugging Face configuration class.
        dense_ffn_key: Config key of the dense blocks' FFN size, if they have their own.
        full_attention_period: Every n-th block has full attention; 0 if all do.
        moe_fields: `MoeShape` fields that no config key sets.
        required_keys: Config keys that must be set, because their default fits only one model.
        flags: Boolean config keys, each with the traits that it enables.
        supported_values: Config keys whose other values change the architecture.
        rotary_rule: The blocks that apply RoPE.
    """

    traits: Mapping[str, Any] = {}
    defaults: Mapping[str, Any] = {}
    dense_ffn_key: str = ""
    full_attention_period: int = 0
    moe_fields: Mapping[str, Any] = {}
    required_keys: tuple[str, ...] = ()
    flags: Mapping[str, Mapping[str, Any]] = {}
    supported_values: Mapping[str, tuple[object, ...]] = {}
    rotary_rule: RotaryRule = "all"


_KV_HEADS_KEY = ("num_key_value_heads",)
_QWEN_WINDOW_DEFAULTS = {"use_sliding_window": False, "max_window_layers": 28}
_GATED_DELTA = LlamaVariant(
    {"has_head_norms": True, "output_gate": "feature"},
    {"head_dim": 256},
    full_attention_period=4,
    moe_fields={"has_shared_gate": True},
)

_HEAD_NORMS = {"has_head_norms": True}
_TIED = {"tie_word_embeddings": True}
_ONE_DENSE_LAYER = {"first_k_dense_replace": 1}
_NO_ATTENTION_BIAS = {"attention_bias": (False,)}
_LFM3_FLAGS: Mapping[str, Mapping[str, Any]] = {
    "use_sandwich_norm": {"norms": 4},
    "use_attention_gate": {"output_gate": "head"},
}
_GLM_MOE = LlamaVariant({"projection_bias": False}, flags={"use_qk_norm": _HEAD_NORMS})
_QWEN4_MOE = _GATED_DELTA._replace(required_keys=("num_experts", "shared_expert_intermediate_size"))
_SPARSE_MLA = LlamaVariant(
    defaults={"n_shared_experts": 1},
    required_keys=("q_lora_rank", "kv_lora_rank", "moe_intermediate_size"),
    supported_values=_NO_ATTENTION_BIAS,
)
_MUSE = LlamaVariant(
    {
        **_HEAD_NORMS,
        "norms": 4,
        "output_gate": "feature",
        "has_embedding_norm": True,
        "has_inner_norm_weight": False,
    },
    {"sliding_window": 2048},
    required_keys=(*_KV_HEADS_KEY, "head_dim"),
    supported_values=_NO_ATTENTION_BIAS,
    rotary_rule="windowed",
)

LLAMA_VARIANTS: Mapping[str, LlamaVariant] = {
    "afmoe": LlamaVariant(
        {**_HEAD_NORMS, "norms": 4, "output_gate": "feature"},
        full_attention_period=4,
        rotary_rule="windowed",
    ),
    "apertus": LlamaVariant(
        {**_HEAD_NORMS, "is_gated": False}, supported_values={"output_vocab_size": (None,)}
    ),
    "arcee": LlamaVariant({"is_gated": False}),
    "aria": LlamaVariant(defaults={"moe_num_shared_experts": 2}),
    "axk1": LlamaVariant(
        defaults={**_ONE_DENSE_LAYER, "n_shared_experts": 1},
        moe_fields={"has_output_norm": True},
        required_keys=("q_lora_rank", "kv_lora_rank", "n_routed_experts"),
        supported_values={"moe_layer_freq": (1,), **_NO_ATTENTION_BIAS},
    ),
    "bamba": LlamaVariant(required_keys=_KV_HEADS_KEY),
    "beam": LlamaVariant(
        {**_HEAD_NORMS, "norms": 4, "output_gate": "feature"},
        {"first_k_dense_replace": 3},
        full_attention_period=6,
        rotary_rule="windowed",
    ),
    "cohere": LlamaVariant(
        {**_BIAS_FREE_LAYER_NORM, "norms": 1},
        _TIED,
        flags={"use_qk_norm": {"has_wide_norms": True}},
    ),
    "cohere2": LlamaVariant(
        {**_BIAS_FREE_LAYER_NORM, "norms": 1},
        _TIED,
        full_attention_period=4,
        rotary_rule="windowed",
    ),
    "cohere2_moe": LlamaVariant(
        {**_BIAS_FREE_LAYER_NORM, "norms": 1},
        _TIED,
        dense_ffn_key="prefix_dense_intermediate_size",
        full_attention_period=4,
        supported_values={"rms_norm_eps": (None,)},
        rotary_rule="windowed",
    ),
    "cohere_compass": LlamaVariant(
        {**_BIAS_FREE_LAYER_NORM, "norms": 1}, {**_TIED, "layer_types": ["full_attention"]}
    ),
    "cwm": LlamaVariant(full_attention_period=4),
    "deepseek": LlamaVariant({"label": "llama"}),
    "deepseek_v2": LlamaVariant({"label": "llama"}, {"num_experts_per_tok": 6}),
    "deepseek_v3": LlamaVariant({"label": "llama"}),
    "deepseek_v32": LlamaVariant({"label": "llama"}),
    "deepseek_v4": LlamaVariant(),
    "dots1": LlamaVariant(_HEAD_NORMS),
    "ernie4_5": LlamaVariant(defaults=_TIED),
    "ernie4_5_moe": LlamaVariant(
        defaults={
            "tie_word_embeddings": True,
            "moe_num_shared_experts": 2,
            "moe_layer_start_index": 1,
        }
    ),
    "exaone4": LlamaVariant(_HEAD_NORMS, rotary_rule="windowed"),
    "exaone_moe": LlamaVariant(_HEAD_NORMS, _ONE_DENSE_LAYER, rotary_rule="windowed"),
    "falcon_h1": LlamaVariant(),
    "flex_olmo": LlamaVariant({"has_wide_norms": True}),
    "flint": LlamaVariant(
        {**_HEAD_NORMS, "has_sinks": True}, full_attention_period=4, rotary_rule="windowed"
    ),
    "gemma": LlamaVariant({}, _GEMMA_DEFAULTS, required_keys=_KV_HEADS_KEY),
    "gemma2": LlamaVariant(
        {"norms": 4}, _GEMMA_DEFAULTS, full_attention_period=2, required_keys=_KV_HEADS_KEY
    ),
    "gemma3": LlamaVariant(
        {"norms": 4, "has_head_norms": True}, _GEMMA_DEFAULTS, full_attention_period=6
    ),
    "gemma4": LlamaVariant(
        {"norms": 4, "has_head_norms": True}, _GEMMA_DEFAULTS, full_attention_period=6
    ),
    "glm": LlamaVariant({"projection_bias": False}),
    "glm4": LlamaVariant({"norms": 4, "projection_bias": False}),
    "glm4_moe": _GLM_MOE,
    "glm4_moe_lite": LlamaVariant({"label": "llama"}, _ONE_DENSE_LAYER),
    "glm4v": LlamaVariant(
        {"label": "glm4", "norms": 4, "qkv_bias": True, "projection_bias": False}
    ),
    "glm4v_moe": LlamaVariant(
        {"label": "glm4_moe", "projection_bias": False}, {"attention_bias": True}
    ),
    "glm5_next": _SPARSE_MLA,
    "glm_moe_dsa": LlamaVariant(),
    "gpt_oss": LlamaVariant(
        {"has_sinks": True}, full_attention_period=2, moe_fields={"has_bias": True}
    ),
    "granite": LlamaVariant(defaults=_TIED),
    "granite_swa": LlamaVariant({"has_sinks": True}, _TIED, full_attention_period=4),
    "granitemoe": LlamaVariant(defaults=_TIED),
    "granitemoe_swa": LlamaVariant({"has_sinks": True}, full_attention_period=4),
    "granitemoehybrid": LlamaVariant(required_keys=("shared_intermediate_size",)),
    "granitemoeshared": LlamaVariant(),
    "helium": LlamaVariant({"projection_bias": False}),
    "hunyuan_v1_dense": LlamaVariant(_HEAD_NORMS),
    "hunyuan_v1_moe": LlamaVariant(_HEAD_NORMS, {"n_shared_experts": 1}),
    "hy_v3": LlamaVariant(_HEAD_NORMS, _ONE_DENSE_LAYER),
    "hy_v4": _SPARSE_MLA._replace(traits={"has_sinks": True, "output_gate": "feature"}),
    "hyperclovax": LlamaVariant(
        defaults={"use_post_norm": True}, flags={"use_post_norm": {"norms": 4}}
    ),
    "jais2": LlamaVariant(
        {"norm": "layer", "is_gated": False}, {"attention_bias": True, "mlp_bias": True}
    ),
    "jamba": LlamaVariant({"is_rotary": False}, required_keys=_KV_HEADS_KEY),
    "kimi_k2": LlamaVariant({"label": "llama"}),
    "kimi_linear": LlamaVariant(defaults={"num_experts_per_token": 8}),
    "kolibri1": LlamaVariant(
        {**_HEAD_NORMS, "norms": 4}, full_attention_period=5, rotary_rule="windowed"
    ),
    "laguna": LlamaVariant(
        {**_HEAD_NORMS, "output_gate": "head"},
        _ONE_DENSE_LAYER,
        supported_values={"gating": (True, "per-head")},
    ),
    "lara_mini": LlamaVariant(
        _HEAD_NORMS,
        {**_TIED, "head_dim": 128, "sliding_window": 512},
        required_keys=(*_KV_HEADS_KEY, "num_experts", "shared_expert_intermediate_size"),
    ),
    "lfm2": LlamaVariant(_HEAD_NORMS, _TIED, required_keys=_KV_HEADS_KEY),
    "lfm2_moe": LlamaVariant(
        _HEAD_NORMS,
        {**_TIED, "num_dense_layers": 2},
        required_keys=(*_KV_HEADS_KEY, "num_experts", "moe_intermediate_size"),
    ),
    "lfm3": LlamaVariant(
        _HEAD_NORMS,
        {**_TIED, "head_dim": 128, "sliding_window": 256, **dict.fromkeys(_LFM3_FLAGS, True)},
        required_keys=_KV_HEADS_KEY,
        flags=_LFM3_FLAGS,
        supported_values=_NO_ATTENTION_BIAS,
    ),
    "llama": LlamaVariant(),
    "llama4": LlamaVariant(
        defaults={"n_shared_experts": 1},
        dense_ffn_key="intermediate_size_mlp",
        full_attention_period=4,
        rotary_rule="interval",
    ),
    "mellum": LlamaVariant(_HEAD_NORMS),
    "mimo": LlamaVariant({"qkv_bias": True, "projection_bias": False}),
    "mimo_v2_flash": LlamaVariant({"projection_bias": False}),
    "minicpm3": LlamaVariant(defaults={**_TIED, "v_head_dim": 64}),
    "minicpm5_moe": LlamaVariant({"output_gate": "feature"}, _ONE_DENSE_LAYER),
    "minimax_m2": LlamaVariant({"has_wide_norms": True}),
    "minimax_m3": LlamaVariant(_HEAD_NORMS, dense_ffn_key="dense_intermediate_size"),
    "ministral3": LlamaVariant(),
    "mistral": LlamaVariant({"label": "llama"}, required_keys=_KV_HEADS_KEY),
    "mistral4": LlamaVariant({"label": "llama"}, {"n_shared_experts": 1}),
    "mistral_large4": _SPARSE_MLA._replace(
        traits={"has_query_scales": True},
        required_keys=("kv_lora_rank", "moe_intermediate_size"),
        supported_values={"q_lora_rank": (None,), **_NO_ATTENTION_BIAS},
    ),
    "mixtral": LlamaVariant(
        {"label": "llama"}, required_keys=(*_KV_HEADS_KEY, "num_local_experts")
    ),
    "mllama": LlamaVariant({"label": "llama"}, required_keys=_KV_HEADS_KEY),
    "muse_glimmer": _MUSE,
    "muse_spark": _MUSE._replace(
        traits={**_MUSE.traits, "has_context_norm": True, "has_residual_gates": True},
        required_keys=(*_MUSE.required_keys, "num_local_experts"),
    ),
    "nanochat": LlamaVariant(
        {**_HEAD_NORMS, "is_gated": False, "has_norm_weight": False, "has_embedding_norm": True}
    ),
    "nemotron": LlamaVariant({"norm": "layer", "is_gated": False}),
    "olmo": LlamaVariant({**_BIAS_FREE_LAYER_NORM, "has_norm_weight": False}),
    "olmo2": LlamaVariant({"has_wide_norms": True}),
    "olmo3": LlamaVariant({"has_wide_norms": True}, full_attention_period=4),
    "olmo_hybrid": LlamaVariant({"has_wide_norms": True}, full_attention_period=4),
    "olmoe": LlamaVariant({"has_wide_norms": True}),
    "param2moe": _GLM_MOE._replace(defaults={**_TIED, "use_qk_norm": True}),
    "phi3": LlamaVariant(),
    "phimoe": LlamaVariant({"norm": "layer"}, flags={"lm_head_bias": {"head_bias": True}}),
    "qwen2": LlamaVariant({"qkv_bias": True}, _QWEN_WINDOW_DEFAULTS, required_keys=_KV_HEADS_KEY),
    "qwen2_moe": LlamaVariant(
        {"qkv_bias": True}, _QWEN_WINDOW_DEFAULTS, moe_fields={"has_shared_gate": True}
    ),
    "qwen3": LlamaVariant(
        _HEAD_NORMS,
        {"head_dim": 128, **_QWEN_WINDOW_DEFAULTS},
        required_keys=_KV_HEADS_KEY,
    ),
    "qwen3_5": _GATED_DELTA,
    "qwen3_5_moe": _GATED_DELTA,
    "qwen3_moe": LlamaVariant(
        {"label": "qwen3", "has_head_norms": True},
        _QWEN_WINDOW_DEFAULTS,
        required_keys=_KV_HEADS_KEY,
    ),
    "qwen3_next": _GATED_DELTA,
    "qwen4": _GATED_DELTA,
    "qwen4_exp": _QWEN4_MOE,
    "qwen4_moe": _QWEN4_MOE,
    "sarvam_moe": _GLM_MOE._replace(defaults={"use_qk_norm": True}),
    "seed_oss": LlamaVariant(),
    "smollm3": LlamaVariant(defaults=_TIED, rotary_rule="interval"),
    "solar_open": LlamaVariant({"projection_bias": False}),
    "stablelm": LlamaVariant({"norm": "layer"}),
    "step3p5": LlamaVariant({"has_head_norms": True, "output_gate": "head"}),
    "vaultgemma": LlamaVariant({}, _GEMMA_DEFAULTS, full_attention_period=2),
    "youtu": LlamaVariant(defaults=_TIED),
}


def parse_llama_variant(model_type: str, raw_config: HfConfig) -> ParsedConfig:
    """Parse the config of an architecture in `LLAMA_VARIANTS`."""
    variant = LLAMA_VARIANTS[model_type]
    parsed = parse_equal_blocks(model_type, raw_config)
    config = raw_config.with_defaults(variant.defaults)
    shape, block_overrides = parse_attention_pattern(parsed.shape, config, variant)
    if shape.experts:
        block_overrides.append(dense_block_overrides(shape, parse_moe_layers(config, shape.layers)))
    return parsed._replace(shape=apply_block_overrides(shape, *block_overrides))


def parse_equal_blocks(model_type: str, raw_config: HfConfig) -> ParsedConfig:
    """Parse an architecture in `LLAMA_VARIANTS` as if all blocks were equal and had no window."""
    variant = LLAMA_VARIANTS[model_type]
    # `get_int` raises if a required key is missing.
    for key in variant.required_keys:
        raw_config.get_int(key)
    for key, values in variant.supported_values.items():
        raw_config.check_supported(key, *values)
    config = raw_config.with_defaults(variant.defaults)
    is_mla = config.content.get("kv_lora_rank") is not None
    has_bias = config.get_bool("attention_bias", default=False)
    has_qkv_bias = config.get_bool("use_qkv_bias", default=has_bias)
    traits = replace(
        LLAMA_TRAITS,
        label=model_type,
        qkv_bias=has_qkv_bias,
        projection_bias=config.get_bool("attention_out_bias", default=has_bias),
        feed_forward_bias=config.get_bool("mlp_bias", default=False),
    )
    traits = replace(traits, **variant.traits)
    for key, optional_traits in variant.flags.items():
        if config.get_bool(key, default=False):
            traits = replace(traits, **optional_traits)
    heads = num_heads(config)
    key = config.resolve_key("num_key_value_heads", "num_attention_groups")
    kv_heads = heads if is_mla else config.get_int(key, heads)
    has_experts = config.content.get(num_experts_key(config)) is not None
    parsed = parse_common_keys(
        config,
        family="llama",
        traits=traits,
        kv_heads=kv_heads,
        # A placeholder skips the check that heads divide the hidden size. It is reset below.
        head_dim=1 if is_mla else parse_head_dim(config, model_type),
        ffn_hidden=parse_dense_ffn_hidden(config, variant),
    )
    shape = parsed.shape
    if is_mla:
        shape = replace(shape, latent=parse_mla(config), stated_head_dim=0)
    if has_experts:
        shape = replace(shape, experts=parse_moe(config, **variant.moe_fields))
    return parsed._replace(shape=shape)


def parse_hunyuan_moe(config: HfConfig) -> ParsedConfig:
    """Read a Hunyuan MoE config.json, which may repeat an MoE dimension for every block."""
    for key in ("num_experts", "moe_topk", "moe_intermediate_size"):
        if isinstance(config.content.get(key), list):
            values = set(config.get_int_list(key))
            if len(values) != 1:
                raise ConfigError(f"{key}: must be the same for all layers")
            config = config.with_values({key: values.pop()})
    return parse_llama_variant("hunyuan_v1_moe", config)


def parse_head_dim(config: HfConfig, model_type: str) -> int:
    """Return the head dimension, or 0 for hidden / heads."""
    rounded_down = config.get_int("hidden_size") // num_heads(config)
    default = rounded_down if model_type in {"glm4_moe", "glm4v_moe"} else 0
    return config.get_int("head_dim", default, minimum=0)


def parse_dense_ffn_hidden(config: HfConfig, variant: LlamaVariant) -> int:
    """Return the FFN size of the dense blocks, or else that of an expert."""
    for key in filter(None, (variant.dense_ffn_key, "intermediate_size")):
        if config.content.get(key) is not None:
            return config.get_int(key)
    return parse_expert_ffn_hidden(config)


def parse_mla(config: HfConfig) -> MlaShape:
    """Parse the dimensions of multi-head latent attention."""
    return MlaShape(
        q_lora_rank=config.get_int("q_lora_rank", 0, minimum=0),
        kv_lora_rank=config.get_int("kv_lora_rank"),
        qk_nope_head_dim=config.get_int("qk_nope_head_dim"),
        qk_rope_head_dim=config.get_int("qk_rope_head_dim", minimum=0),
        v_head_dim=config.get_int("v_head_dim"),
    )


def parse_attention_pattern(
    shape: TransformerShape, config: HfConfig, variant: LlamaVariant
) -> tuple[TransformerShape, list[list[BlockOverrides]]]:
    """Return the shape with its sliding window, and per-block attention overrides.

    Blocks that differ only in their window get no overrides: all get the mean attention cost.
    """
    layer_types = parse_layer_types(config, shape.layers, variant.full_attention_period)
    sparse_key = config.resolve_key("index_topk", "index_n_heads", "sparse_attention_config")
    if sparse_key in config.content:
        return _parse_sparse_attention(shape, config)
    is_linear_attention = [name == "linear_attention" for name in layer_types]
    if any(is_linear_attention) or "linear_num_value_heads" in config.content:
        recurrent_overrides: BlockOverrides = {"recurrence": parse_gated_delta_rule(config)}
        overrides = [
            {} if name == "full_attention" else recurrent_overrides for name in layer_types
        ]
        return shape, [overrides]
    rotary_fraction = parse_rotary_fraction(config, layer_types, variant.rotary_rule)
    shape = replace(shape, rotary_fraction=rotary_fraction)
    is_chunked = "attention_chunk_size" in config.content
    window_key = "attention_chunk_size" if is_chunked else "sliding_window"
    window = config.get_int(window_key, 0, minimum=0)
    if not config.get_bool("use_sliding_window", default=True):
        window = 0
    local_flags = [name != "full_attention" for name in layer_types]
    other_config = config.get_subconfig("attention_other_setting")
    heads = other_config.get_int("num_attention_heads", shape.heads)
    heads = config.get_int("num_sliding_attention_heads", heads)
    if heads_per_layer := config.get_int_list("num_attention_heads_per_layer"):
        heads = next(compress(heads_per_layer, local_flags), heads)
    if heads != shape.heads and any(local_flags):
        local_overrides: BlockOverrides = {"window": window, "heads": heads}
        return shape, [[local_overrides if is_local else {} for is_local in local_flags]]
    has_pattern = variant.full_attention_period or any(local_flags)
    if not has_pattern and config.get_str_list("layer_types"):  # no block uses the window
        window = 0
    fraction = sum(local_flags) / shape.layers if has_pattern else 1.0
    windowed_shape = replace(shape, window=window, windowed=fraction, is_chunked=is_chunked)
    return windowed_shape, [[{}] * shape.layers]


def _parse_sparse_attention(
    shape: TransformerShape, config: HfConfig
) -> tuple[TransformerShape, list[list[BlockOverrides]]]:
    """Return the transformer dimensions and per-block settings for top-k sparse attention.

    If single keys are selected, all layers are sparse, and some reuse the previous selection. If
    blocks of keys are selected, some layers have full attention.
    """
    # Some configs nest the indexer's keys under other names. Top-level keys take precedence.
    sparse_config = config.get_subconfig("sparse_attention_config")
    indexer_values = {
        standard_key: sparse_config.content.get(name)
        for standard_key, name in _SPARSE_CONFIG_KEYS.items()
    }
    config = config.with_defaults({key: value for key, value in indexer_values.items() if value})

    # `top_k` counts keys, also where the indexer selects whole blocks of them.
    selects_blocks = config.content.get("index_topk") is None
    if selects_blocks:
        block_size = config.get_int("index_block_size", 128)
        top_k = block_size * config.get_int("index_topk_blocks", 16)
    else:
        top_k = config.get_int("index_topk")
    indexer = parse_indexer(config)._replace(has_head_weights=not selects_blocks)
    sparse_overrides: BlockOverrides = {"indexer": indexer, "window": top_k}
    if not selects_blocks:
        return replace(shape, **sparse_overrides), [shared_indexer_overrides(config, shape.layers)]

    # With blocks of keys, only the listed layers are sparse.
    sparse_flags = sparse_config.get_int_list("sparse_attention_freq")
    names = ["indexed_attention" if is_sparse else "" for is_sparse in sparse_flags]
    layer_types = config.get_str_list("layer_types") or names or [""] * shape.layers
    overrides = [sparse_overrides if name == "indexed_attention" else {} for name in layer_types]
    return shape, [overrides]


def parse_indexer(config: HfConfig) -> IndexerShape:
    """Parse the dimensions of DeepSeek's indexer."""
    return IndexerShape(config.get_int("index_n_heads"), config.get_int("index_head_dim"))


_SPARSE_CONFIG_KEYS = {
    "index_n_heads": "sparse_num_index_heads",
    "index_head_dim": "sparse_index_dim",
    "index_block_size": "sparse_block_size",
    "index_topk_blocks": "sparse_topk_blocks",
}
"""The indexer's keys, and their names inside `sparse_attention_config`."""


def parse_gated_delta_rule(config: HfConfig) -> ChunkedScanShape:
    """Read the dimensions of Qwen3-Next's gated-delta-rule linear attention from its config."""
    return ChunkedScanShape(
        rule="delta",
        heads=config.get_int("linear_num_value_heads"),
        head_dim=config.get_int("linear_value_head_dim"),
        num_groups=config.get_int("linear_num_key_heads"),
        state_dim=config.get_int("linear_key_head_dim"),
        conv_kernel=config.get_int("linear_conv_kernel_dim", 4),
    )


_NUM_EXPERTS_KEYS = ("num_local_experts", "n_routed_experts", "num_experts")
_TOP_K_KEYS = (
    *("num_experts_per_tok", "num_experts_per_token", "top_k_experts"),
    *("moe_top_k", "moe_topk", "moe_k"),
)
_SHARED_EXPERTS_KEYS = ("n_shared_experts", "num_shared_experts", "moe_num_shared_experts")
_SHARED_FFN_KEYS = (
    "shared_expert_intermediate_size",
    "moe_shared_expert_intermediate_size",
    "shared_intermediate_size",
    "share_expert_dim",
    "share_expert_dims",
)


def num_experts_key(config: HfConfig) -> str:
    """Return the key under which the config has its number of experts."""
    return config.resolve_key(*_NUM_EXPERTS_KEYS, "moe_num_experts")


def parse_expert_ffn_hidden(config: HfConfig) -> int:
    """Return the FFN hidden size of one expert."""
    return config.get_int(config.resolve_key("moe_intermediate_size", "intermediate_size"))


def parse_moe(config: HfConfig, **extra_fields: Any) -> MoeShape:
    """Read the MoE dimensions from a config; `extra_fields` sets further `MoeShape` fields."""
    chosen_groups = config.get_int("topk_group", 0, minimum=0)
    moe = MoeShape(
        experts=config.get_int(num_experts_key(config)),
        top_k=config.get_int(config.resolve_key(*_TOP_K_KEYS)),
        expert_feed_forward=parse_expert_ffn_hidden(config),
        shared_experts=config.get_int(config.resolve_key(*_SHARED_EXPERTS_KEYS), 0, minimum=0),
        shared_width=config.get_int(config.resolve_key(*_SHARED_FFN_KEYS), 0, minimum=0),
        node_limit=chosen_groups if chosen_groups < config.get_int("n_group", 0, minimum=0) else 0,
    )
    return replace(moe, **extra_fields)
