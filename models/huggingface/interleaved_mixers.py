"""Parse Llama-like models in which another mixer replaces the attention of some blocks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from rehearsal.models.attention_layers.state_space_scan import SelectiveScanShape, ShortConvShape
from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.hybrid_models import parse_mamba2_mixer
from rehearsal.models.huggingface.llama_like import (
    parse_gated_delta_rule,
    parse_llama_variant,
    parse_moe,
)
from rehearsal.models.huggingface.per_block_overrides import (
    BlockOverrides,
    apply_block_overrides,
    dense_block_overrides,
    parse_layer_types,
)


def parse_bamba(config: HfConfig) -> ParsedConfig:
    """Read a Bamba config.json; each block has Mamba-2 or attention."""
    parsed = parse_llama_variant("bamba", config)
    mamba = {"recurrence": parse_mamba2_mixer(config)}
    attention_indices = config.get_int_list("attn_layer_indices")
    mixers = [{} if i in attention_indices else mamba for i in range(parsed.shape.layers)]
    return parsed._replace(shape=apply_block_overrides(parsed.shape, mixers))


def parse_jamba(config: HfConfig) -> ParsedConfig:
    """Read a Jamba config.json; each block has Mamba-1 or attention, and an MLP or MoE."""
    parsed = parse_llama_variant("jamba", config.without_keys("num_experts", "sliding_window"))
    shape = parsed.shape
    mamba = {"recurrence": _parse_jamba_mixer(config)}
    attention_flags = _parse_periodic_layers(config, "attn", shape.layers)
    overrides: list[list[BlockOverrides]] = [[{} if flag else mamba for flag in attention_flags]]
    if config.get_int("num_experts") > 1:
        shape = replace(shape, experts=parse_moe(config))
        is_moe_layer = _parse_periodic_layers(config, "expert", shape.layers)
        overrides.append(dense_block_overrides(shape, is_moe_layer))
    return parsed._replace(shape=apply_block_overrides(shape, *overrides))


def _parse_jamba_mixer(config: HfConfig) -> SelectiveScanShape:
    hidden = config.get_int("hidden_size")
    is_auto_rank = config.content.get("mamba_dt_rank", "auto") == "auto"
    return SelectiveScanShape(
        inner_dim=config.get_int("mamba_expand", 2) * hidden,
        state_dim=config.get_int("mamba_d_state", 16),
        dt_rank=-(-hidden // 16) if is_auto_rank else config.get_int("mamba_dt_rank"),
        conv_kernel=config.get_int("mamba_d_conv", 4),
        has_conv_bias=config.get_bool("mamba_conv_bias", default=True),
        projection_bias=config.get_bool("mamba_proj_bias", default=False),
        has_selection_norms=True,
    )


def _parse_periodic_layers(config: HfConfig, prefix: str, num_layers: int) -> list[bool]:
    period = config.get_int(f"{prefix}_layer_period")
    offset = config.get_int(f"{prefix}_layer_offset", minimum=0, maximum=period - 1)
    return [index % period == offset for index in range(num_layers)]


def parse_lara_mini(config: HfConfig) -> ParsedConfig:
    """Read a Lara Mini config.json; only its sliding-window blocks have RoPE."""
    llama_config = config.without_keys("layer_types", "linear_num_value_heads")
    parsed = parse_llama_variant("lara_mini", llama_config)
    without_rope = replace(parsed.shape.traits, is_rotary=False)
    overrides_by_type: Mapping[str, BlockOverrides] = {
        "linear_attention": {"recurrence": parse_gated_delta_rule(config)},
        "sliding_attention": {},
        "full_attention": {"windowed": 0.0, "variant": without_rope},
    }
    mixers = _parse_mixers(config, parsed.shape.layers, overrides_by_type)
    return parsed._replace(shape=apply_block_overrides(parsed.shape, mixers))


def parse_lfm(model_type: str, config: HfConfig) -> ParsedConfig:
    """Read an LFM2 or LFM3 config.json; each block has a gated short convolution or attention."""
    parsed = parse_llama_variant(model_type, config.without_keys("layer_types"))
    shape = parsed.shape
    shape = replace(shape, tied=config.get_bool("tie_embedding", default=shape.tied))
    has_bias = config.get_bool("conv_bias", default=False)
    conv = ShortConvShape(shape.hidden, config.get_int("conv_L_cache"), has_bias, has_bias)
    overrides_by_type: Mapping[str, BlockOverrides] = {
        "conv": {"recurrence": conv},
        "sliding_attention": {},
        "full_attention": {"windowed": 0.0} if shape.window else {},
    }
    if indices := config.get_int_list("full_attn_idxs"):
        names = ["full_attention" if i in indices else "conv" for i in range(shape.layers)]
        config = config.with_defaults({"layer_types": names})
    mixers = _parse_mixers(config, shape.layers, overrides_by_type)
    num_dense = shape.experts.dense_layers if shape.experts else 0
    mlps = dense_block_overrides(shape, [index >= num_dense for index in range(shape.layers)])
    return parsed._replace(shape=apply_block_overrides(shape, mixers, mlps))


def parse_lfm2(config: HfConfig) -> ParsedConfig:
    """Read a dense LFM2 config.json, whose FFN size may be scaled by 2 / 3 and rounded up."""
    ffn_hidden = config.get_int(config.resolve_key("block_ff_dim", "intermediate_size"))
    if config.get_bool("block_auto_adjust_ff_dim", default=True):
        ffn_hidden = 2 * ffn_hidden // 3
        key = "block_ffn_dim_multiplier"
        if config.content.get(key, 1) is not None:  # null also disables the rounding
            ffn_hidden = int(config.with_defaults({key: 1}).get_number(key) * ffn_hidden)
            ffn_hidden += -ffn_hidden % config.get_int("block_multiple_of", 256)
    return parse_lfm("lfm2", config.with_values({"intermediate_size": ffn_hidden}))


def _parse_mixers(
    config: HfConfig, num_layers: int, overrides_by_type: Mapping[str, BlockOverrides]
) -> list[BlockOverrides]:
    if not config.get_str_list("layer_types"):
        raise ConfigError("layer_types: is missing")
    layer_types = parse_layer_types(config, num_layers)
    if unknown := sorted(set(layer_types) - overrides_by_type.keys()):
        raise ConfigError(f"layer_types: {unknown[0]!r} is not one of {list(overrides_by_type)}")
    return [overrides_by_type[name] for name in layer_types]
