"""Parse the configs of state-space models and models with mixed block types."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.models.attention_layers.state_space_scan import ChunkedScanShape, SelectiveScanShape
from rehearsal.models.huggingface.common_keys import ParsedConfig, num_heads, parse_common_keys
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.llama_like import (
    LLAMA_TRAITS,
    parse_indexer,
    parse_llama_variant,
    parse_moe,
)
from rehearsal.models.huggingface.per_block_overrides import (
    BlockOverrides,
    apply_block_overrides,
    dense_block_overrides,
    parse_layer_types,
    parse_moe_layers,
)
from rehearsal.models.transformer_layers.transformer_shape import (
    BlockKind,
    CompressedAttentionShape,
    ConnectionShape,
)
from rehearsal.models.transformer_layers.transformer_traits import TRAITS_BY_FAMILY

_LAYER_TYPE_BY_SYMBOL = {"M": "mamba", "*": "attention", "-": "mlp", "E": "moe"}
_LAYER_TYPE_ALIASES = {"linear_attention": "mamba", "full_attention": "attention"}


def parse_nemotron_h(config: HfConfig) -> ParsedConfig:
    """Read a Nemotron-H config.json; each block is Mamba-2, attention, an MLP or MoE."""
    # The block types are given as a list of names, or as a string with one symbol per block.
    symbols = config.get_str("hybrid_override_pattern")
    pattern = [_LAYER_TYPE_BY_SYMBOL.get(symbol, symbol) for symbol in symbols]
    names = config.get_str_list("layers_block_type", "layer_types") or pattern
    layer_types = [_LAYER_TYPE_ALIASES.get(name, name) for name in names]
    recurrence = ChunkedScanShape(
        rule="decay",
        heads=config.get_int("mamba_num_heads"),
        head_dim=config.get_int("mamba_head_dim"),
        num_groups=config.get_int(config.resolve_key("n_groups", "mamba_n_groups"), 8),
        state_dim=config.get_int("ssm_state_size"),
        conv_kernel=config.get_int(config.resolve_key("conv_kernel", "mamba_d_conv"), 4),
        has_conv_bias=config.get_bool("use_conv_bias", default=True),
        projection_bias=config.get_bool("use_bias", default=False),
        chunk_size=config.get_int(config.resolve_key("chunk_size", "mamba_chunk_size"), 128),
    )
    # Each block is only one half of a usual one: a token mixer or a feed-forward sublayer.
    overrides_by_type: Mapping[str, BlockOverrides] = {
        "mamba": {"half": "mixer", "recurrence": recurrence},
        "attention": {"half": "mixer"},
        "mlp": {"half": "feed forward", "experts": None},
        "moe": {"half": "feed forward"},
    }
    if unknown := sorted(set(layer_types) - overrides_by_type.keys()):
        raise ConfigError(
            f"layers_block_type: {unknown[0]!r} is not one of {list(overrides_by_type)}"
        )
    if not layer_types:
        raise ConfigError("layers_block_type: is missing")
    traits = replace(
        LLAMA_TRAITS,
        label="nemotron_h",
        is_gated=False,
        is_rotary=False,
        feed_forward_bias=config.get_bool("mlp_bias", default=False),
    )
    parsed = parse_common_keys(
        config.with_values({"num_hidden_layers": len(layer_types)}),
        family="llama",
        traits=traits,
        kv_heads=config.get_int("num_key_value_heads", num_heads(config)),
        head_dim=config.get_int(config.resolve_key("head_dim", "attention_head_dim"), 128),
    )
    shape = parsed.shape
    if "moe" in layer_types:
        latent_size = config.get_int("moe_latent_size", 0, minimum=0)
        shape = replace(shape, experts=parse_moe(config, latent=latent_size))
    return parsed._replace(
        shape=apply_block_overrides(shape, [overrides_by_type[name] for name in layer_types])
    )


def parse_granite_hybrid(config: HfConfig) -> ParsedConfig:
    """Read a Granite 4 config.json; each block has Mamba-2 or attention, and a shared MLP."""
    llama_config = config.without_keys("layer_types", "layers_block_type")
    if not config.get_int("num_local_experts", minimum=0):
        llama_config = llama_config.without_keys("num_local_experts")
        llama_config = llama_config.with_aliases({"intermediate_size": "shared_intermediate_size"})
    parsed = parse_llama_variant("granitemoehybrid", llama_config)
    is_rotary = config.get_str("position_embedding_type") == "rope"
    shape = replace(parsed.shape, variant=replace(parsed.shape.traits, is_rotary=is_rotary))
    types_key = config.resolve_key("layer_types", "layers_block_type")
    layer_types = parse_layer_types(config.with_defaults({types_key: ["mamba"]}), shape.layers)
    mamba_overrides = {"recurrence": parse_mamba2_mixer(config)}
    block_overrides = [
        mamba_overrides if _LAYER_TYPE_ALIASES.get(name, name) == "mamba" else {}
        for name in layer_types
    ]
    return parsed._replace(shape=apply_block_overrides(shape, block_overrides))


def parse_falcon_h1(config: HfConfig) -> ParsedConfig:
    """Read a Falcon-H1 config.json; each block has both Mamba-2 and attention."""
    parsed = parse_llama_variant("falcon_h1", config)
    recurrence = parse_mamba2_mixer(config)
    return parsed._replace(shape=replace(parsed.shape, recurrence=recurrence, has_both_mixers=True))


def parse_mamba2_mixer(config: HfConfig) -> ChunkedScanShape:
    """Read the `mamba_*` keys that Bamba, Granite 4 and Falcon-H1 share."""
    expanded_dim = config.get_int("mamba_expand", 2) * config.get_int("hidden_size")
    inner_dim = config.get_int("mamba_d_ssm", expanded_dim)
    heads = config.get_int("mamba_n_heads", maximum=inner_dim)
    return ChunkedScanShape(
        rule="decay",
        heads=heads,
        head_dim=inner_dim // heads,
        num_groups=config.get_int("mamba_n_groups", 1),
        state_dim=config.get_int("mamba_d_state"),
        conv_kernel=config.get_int("mamba_d_conv", 4),
        has_conv_bias=config.get_bool("mamba_conv_bias", default=True),
        projection_bias=config.get_bool("mamba_proj_bias", default=False),
        chunk_size=config.get_int("mamba_chunk_size", 256),
    )


def parse_mamba2(config: HfConfig) -> ParsedConfig:
    """Parse a Mamba-2 config."""
    recurrence = ChunkedScanShape(
        rule="decay",
        heads=config.get_int("num_heads"),
        head_dim=config.get_int("head_dim"),
        num_groups=config.get_int("n_groups", 8),
        state_dim=config.get_int("state_size"),
        conv_kernel=config.get_int("conv_kernel", 4),
        has_conv_bias=config.get_bool("use_conv_bias", default=True),
        projection_bias=config.get_bool("use_bias", default=False),
        chunk_size=config.get_int("chunk_size", 256),
    )
    return _parse_state_space_model(config, recurrence, is_tied=False)


def parse_mamba(config: HfConfig) -> ParsedConfig:
    """Parse a Mamba-1 config."""
    hidden = config.get_int("hidden_size")
    inner_dim = config.get_int("expand", 2) * hidden
    dt_rank = config.content.get("time_step_rank")
    recurrence = SelectiveScanShape(
        inner_dim=config.get_int("intermediate_size", inner_dim),
        state_dim=config.get_int("state_size", 16),
        dt_rank=-(-hidden // 16) if dt_rank == "auto" else config.get_int("time_step_rank"),
        conv_kernel=config.get_int("conv_kernel", 4),
        has_conv_bias=config.get_bool("use_conv_bias", default=True),
        projection_bias=config.get_bool("use_bias", default=False),
    )
    return _parse_state_space_model(config, recurrence, is_tied=True)


def _parse_state_space_model(
    config: HfConfig, recurrence: ChunkedScanShape | SelectiveScanShape, *, is_tied: bool
) -> ParsedConfig:
    """Parse a model whose blocks consist only of a state-space mixer."""
    parsed = parse_common_keys(
        config.with_defaults({"num_attention_heads": 1}),
        family="llama",
        traits=replace(LLAMA_TRAITS, label="mamba"),
        kv_heads=1,
        ffn_hidden=1,
        is_tied=is_tied,
    )
    shape = replace(parsed.shape, recurrence=recurrence, half="mixer")
    return parsed._replace(shape=shape)


def parse_mimo_v2(config: HfConfig) -> ParsedConfig:
    """Read a MiMo-V2 config.json; sliding-window blocks have more KV heads and sinks."""
    parsed = parse_llama_variant("mimo_v2_flash", config)
    shape = parsed.shape
    kv_heads = parsed.shape.kv_heads
    windowed_overrides = {
        "window": shape.window,
        "windowed": 1.0,
        "kv_heads": config.get_int("swa_num_key_value_heads", 2 * kv_heads),
        "variant": replace(shape.traits, has_sinks=True),
    }
    layer_types = parse_layer_types(config, shape.layers)
    if not config.get_str_list("layer_types"):
        local_flags = config.get_int_list("hybrid_layer_pattern")
        default_local_flags = [bool(i and (i + 1) % 6) for i in range(shape.layers)]
        layer_types = [
            "local" if is_local else "full_attention"
            for is_local in local_flags or default_local_flags
        ]
    block_overrides = [
        windowed_overrides if name != "full_attention" else {} for name in layer_types
    ]
    num_dense = shape.experts.dense_layers if shape.experts else 0
    dense_overrides: list[BlockOverrides] = [{"experts": None}] * num_dense
    moe_overrides: list[BlockOverrides] = [{}] * (shape.layers - num_dense)
    base_shape = replace(
        shape, window=0, stated_v_head_dim=config.get_int("v_head_dim", shape.head_dim)
    )
    return parsed._replace(
        shape=apply_block_overrides(base_shape, block_overrides, dense_overrides + moe_overrides)
    )


def parse_gemma4(config: HfConfig) -> ParsedConfig:
    """Read a Gemma 4 config.json, with wider global-attention heads and per-layer embeddings.

    Its last blocks may reuse the keys and values of earlier ones.
    """
    expert_keys = ("num_experts", "top_k_experts", "moe_intermediate_size")
    has_experts = config.get_bool("enable_moe_block", default=False)
    # Hide the expert keys, since `enable_moe_block` decides whether they apply.
    parsed = parse_llama_variant("gemma4", config.without_keys(*expert_keys))
    shape = replace(
        parsed.shape,
        window=0,
        windowed=1.0,
        layer_inputs=config.get_int("hidden_size_per_layer_input", 256, minimum=0),
        layer_vocabulary=config.get_int("vocab_size_per_layer_input", 262_144),
    )
    if has_experts:
        moe_fields = {"shared_width": shape.feed_forward, "has_norms": True}
        shape = replace(shape, experts=parse_moe(config, **moe_fields))
    layer_types = parse_layer_types(config, shape.layers, 6)
    layer_types[-1] = "full_attention"
    shares_key_value = config.get_bool("attention_k_eq_v", default=False)
    global_kv_heads = config.get_int("num_global_key_value_heads", shape.kv_heads)
    local_overrides = {"window": parsed.shape.window}
    global_overrides = {
        "stated_head_dim": config.get_int("global_head_dim", 512),
        "kv_heads": global_kv_heads if shares_key_value else shape.kv_heads,
        "kv_products": 1 if shares_key_value else 2,
    }
    per_layer_config = config.get_subconfig("per_layer_config")
    first_kv_shared_layer = shape.layers - config.get_int("num_kv_shared_layers", 0, minimum=0)
    ffn_multiplier = 2 if config.get_bool("use_double_wide_mlp", default=False) else 1
    kv_shared_overrides = {"kv_products": 0, "feed_forward": ffn_multiplier * shape.feed_forward}
    block_overrides = [
        global_overrides if name == "full_attention" else local_overrides for name in layer_types
    ]
    indices = range(shape.layers)
    per_layer = [_per_layer_overrides(per_layer_config, index) for index in indices]
    kv_sharing = [kv_shared_overrides if i >= first_kv_shared_layer else {} for i in indices]
    shape = apply_block_overrides(shape, block_overrides, per_layer, kv_sharing)
    return parsed._replace(shape=shape)


def parse_gemma4_unified(config: HfConfig) -> ParsedConfig:
    """Read the config.json of an encoder-free Gemma 4, which has no per-layer embeddings."""
    return parse_gemma4(config.with_values({"hidden_size_per_layer_input": 0}))


_DEFAULT_COMPRESSION_RATIOS = {
    "compressed_sparse_attention": 4,
    "heavily_compressed_attention": 128,
}


def parse_deepseek_v4(config: HfConfig) -> ParsedConfig:
    """Read a DeepSeek-V4 config.json, with compressed attention and hyper-connections."""
    attention_keys = {"index_topk", "index_n_heads", "kv_lora_rank", "layer_types"}
    # Hide the keys that would make the Llama parser build MLA or V3.2's sparse attention.
    parsed = parse_llama_variant("deepseek_v4", config.without_keys(*attention_keys))
    indexer = parse_indexer(config)
    compression = CompressedAttentionShape(
        q_lora_rank=config.get_int("q_lora_rank"),
        output_groups=config.get_int("o_groups"),
        output_rank=config.get_int("o_lora_rank"),
    )
    rate_config = config.get_subconfig("compress_rates")
    ratio_by_type = {
        name: rate_config.get_int(name, rate) for name, rate in _DEFAULT_COMPRESSION_RATIOS.items()
    }
    layer_types = config.get_str_list("layer_types")
    ratios = [ratio_by_type.get(name, 0) for name in layer_types]
    ratios = ratios or config.get_int_list("compress_ratios")
    num_layers = parsed.shape.layers
    if len(ratios) < num_layers:
        raise ConfigError(f"compress_ratios: has {len(ratios)} entries for {num_layers} layers")
    top_k = config.get_int("index_topk")
    min_ratio = min((ratio for ratio in ratios if ratio), default=0)
    compression_by_ratio = {
        ratio: compression._replace(
            compression_ratio=ratio,
            top_k=top_k if ratio == min_ratio else 0,
            indexer=indexer if ratio == min_ratio else None,
        )
        for ratio in set(ratios)
    }
    block_overrides: list[BlockOverrides] = [
        {"compression": compression_by_ratio[ratio]} for ratio in ratios[:num_layers]
    ]
    shape = replace(
        parsed.shape,
        windowed=1.0,
        streams=config.get_int("hc_mult", 4),
        connections=ConnectionShape(sinkhorn_iterations=config.get_int("hc_sinkhorn_iters", 20)),
        kinds=(),
    )
    shape = apply_block_overrides(shape, block_overrides)
    if not shape.kinds:  # only blocks with a kind output several streams
        shape = replace(shape, kinds=(BlockKind("block"),))
    return parsed._replace(shape=shape)


def _per_layer_overrides(per_layer_config: HfConfig, index: int) -> BlockOverrides:
    """Return the head size and KV head count that a Gemma 4 config sets for one layer."""
    field_by_key = {"head_dim": "stated_head_dim", "num_key_value_heads": "kv_heads"}
    spellings = f"{index}", f"{index:02d}"
    layer_key = next((key for key in per_layer_config.content if key in spellings), "")
    layer_config = per_layer_config.get_subconfig(layer_key)
    return {
        field_by_key[key]: layer_config.get_int(key)
        for key in field_by_key
        if key in layer_config.content
    }


_PER_LAYER_KEYS = ("layer_types", "mlp_layer_types", "first_k_dense_replace")


def parse_kimi_linear(config: HfConfig) -> ParsedConfig:
    """Read the config.json of Kimi Linear, or of Kimi K3's language model.

    Source: for Kimi Linear, huggingface/transformers 5.27. For what Kimi K3 adds (full-rank gates,
    latent MoE, attention residuals), public inference engines and the names and shapes of a layer's
    tensors.
    """
    parsed = parse_llama_variant("kimi_linear", config.without_keys(*_PER_LAYER_KEYS))
    shape = parsed.shape
    recurrence = parse_kimi_delta_attention(config)
    if config.get_bool("mla_use_output_gate", default=False):
        shape = replace(shape, variant=replace(shape.traits, output_gate="feature"))
    if residual_block_size := config.get_int("attn_res_block_size", 0, minimum=0):
        shape = replace(shape, mixed_residuals=-(-shape.layers // residual_block_size))
    if shape.experts:
        latent_size = config.get_int("routed_expert_hidden_size", 0, minimum=0)
        has_latent_norm = config.get_bool("latent_moe_use_norm", default=False)
        experts = replace(shape.experts, latent=latent_size, has_latent_norm=has_latent_norm)
        shape = replace(shape, experts=experts)

    # Blocks differ in two independent ways: linear or full attention, and dense or MoE.
    layer_types = _parse_kimi_layer_types(config, shape.layers)
    mixer_overrides: list[BlockOverrides] = [
        {"recurrence": recurrence} if name == "linear_attention" else {} for name in layer_types
    ]
    block_overrides = [mixer_overrides]
    if shape.experts:
        is_moe_layer = parse_moe_layers(
            config.with_defaults({"first_k_dense_replace": 1}), shape.layers
        )
        block_overrides.append(dense_block_overrides(shape, is_moe_layer))
    return parsed._replace(shape=apply_block_overrides(shape, *block_overrides))


def parse_kimi_delta_attention(config: HfConfig) -> ChunkedScanShape:
    """Read the dimensions of Kimi's linear attention, from their own table or the top level."""
    linear_attn_config = config.get_subconfig("linear_attn_config")
    heads = linear_attn_config.get_int("num_heads", config.get_int("linear_num_heads", 32))
    head_dim = linear_attn_config.get_int("head_dim", config.get_int("linear_head_dim", 128))
    default_conv_kernel = config.get_int("linear_conv_kernel_dim", 4)
    conv_kernel = linear_attn_config.get_int("short_conv_kernel_size", default_conv_kernel)
    has_full_rank_gate = linear_attn_config.get_bool("use_full_rank_gate", default=False)
    return ChunkedScanShape(
        rule="delta",
        heads=heads,
        head_dim=head_dim,
        num_groups=heads,
        state_dim=head_dim,
        conv_kernel=conv_kernel,
        decay_rank=head_dim,
        gate_rank=0 if has_full_rank_gate else head_dim,
    )


def _parse_kimi_layer_types(config: HfConfig, num_layers: int) -> list[str]:
    """Return each block's type; by default every fourth has full attention."""
    if names := config.get_str_list("layer_types"):
        return names
    layer_numbers = config.get_subconfig("linear_attn_config").get_int_list("full_attn_layers")
    full_attention_indices = [n - 1 for n in layer_numbers] or [
        i for i in range(num_layers) if i and i % 4 == 0
    ]
    return [
        "full_attention" if index in full_attention_indices else "linear_attention"
        for index in range(num_layers)
    ]


_FFN_MULTIPLE = 256
"""Nemotron-NAS rounds FFN hidden sizes up to a multiple of this."""


def parse_nemotron_nas(config: HfConfig) -> ParsedConfig:
    """Read a Nemotron-NAS config.json, dropping the blocks that it marks as no-ops.

    Source: the keys of DeciLM's blocks, as public inference engines read them.
    """
    blocks = [HfConfig(block) for block in config.get_dict_list("block_configs")]
    block_overrides = [
        overrides for block in blocks if (overrides := _parse_nas_block(config, block))
    ]
    if not block_overrides:
        raise ConfigError("block_configs: is missing")
    parsed = parse_common_keys(
        config.with_values({"num_hidden_layers": len(block_overrides)}),
        family="llama",
        traits=replace(TRAITS_BY_FAMILY["llama"], label="nemotron-nas"),
        kv_heads=num_heads(config),
        ffn_hidden=_FFN_MULTIPLE,
    )
    return parsed._replace(shape=apply_block_overrides(parsed.shape, block_overrides))


def _parse_nas_block(config: HfConfig, block: HfConfig) -> BlockOverrides:
    """Return the dimensions specific to one Nemotron-NAS block; empty for a no-op block."""
    attention = block.get_subconfig("attention")
    ffn_config = block.get_subconfig("ffn")
    sublayers = {"mixer": attention, "feed forward": ffn_config}
    active_sublayers = [
        name
        for name, sublayer in sublayers.items()
        if not sublayer.get_bool("no_op", default=False)
    ]
    if not active_sublayers:
        return {}
    linear_sublayers = tuple(
        name
        for name in active_sublayers
        if sublayers[name].get_bool("replace_with_linear", default=False)
    )
    overrides: dict[str, object] = {"matrices": linear_sublayers}
    if len(active_sublayers) == 1:
        overrides["half"] = active_sublayers[0]
    if "mixer" in active_sublayers and "mixer" not in linear_sublayers:
        heads = num_heads(config)
        overrides["kv_heads"] = heads // attention.get_int("n_heads_in_group", maximum=heads)
    if "feed forward" in active_sublayers and "feed forward" not in linear_sublayers:
        overrides["feed_forward"] = _parse_nas_ffn_hidden(config, ffn_config)
    return overrides


def _parse_nas_ffn_hidden(config: HfConfig, ffn_config: HfConfig) -> int:
    """Return `intermediate_size`, or 2 / 3 · ffn_mult · hidden rounded up."""
    if ffn_config.content.get("intermediate_size") is not None:
        return ffn_config.get_int("intermediate_size")
    ffn_hidden = int(2 * ffn_config.get_number("ffn_mult") * config.get_int("hidden_size") / 3)
    return -(-ffn_hidden // _FFN_MULTIPLE) * _FFN_MULTIPLE
