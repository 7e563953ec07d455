"""Parse Llamas whose blocks come from architecture search (Nemotron-NAS, Deci)."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.common_keys import ParsedConfig, num_heads, parse_common_keys
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.layer_kinds import BlockOverrides, apply_block_overrides
from rehearsal.models.transformer_traits import TRAITS_BY_FAMILY

_FFN_MULTIPLE = 256
"""Inner widths are rounded up to a multiple of this."""


def parse_nemotron_nas(config: HfConfig) -> ParsedConfig:
    """Parse a Nemotron-NAS, dropping blocks that are no-ops.

    Source: the keys of DeciLM's blocks, as public inference engines read them.
    """
    blocks = [HfConfig(block) for block in config.get_dict_list("block_configs")]
    block_overrides = [overrides for block in blocks if (overrides := _parse_block(config, block))]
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


def _parse_block(config: HfConfig, block: HfConfig) -> BlockOverrides:
    """Return the overrides of a block, which are empty for a no-op."""
    attention, ffn_config = block.get_subconfig("attention"), block.get_subconfig("ffn")
    sublayers = {"mixer": attention, "feed forward": ffn_config}
    active = [
        name
        for name, sublayer in sublayers.items()
        if not sublayer.get_bool("no_op", default=False)
    ]
    if not active:
        return {}
    linear_sublayers = tuple(
        name for name in active if sublayers[name].get_bool("replace_with_linear", default=False)
    )
    overrides: dict[str, object] = {"matrices": linear_sublayers}
    if len(active) == 1:
        overrides["half"] = active[0]
    if "mixer" in active and "mixer" not in linear_sublayers:
        heads = num_heads(config)
        overrides["kv_heads"] = heads // attention.get_int("n_heads_in_group", maximum=heads)
    if "feed forward" in active and "feed forward" not in linear_sublayers:
        overrides["feed_forward"] = _parse_ffn_hidden(config, ffn_config)
    return overrides


def _parse_ffn_hidden(config: HfConfig, ffn_config: HfConfig) -> int:
    """Return `intermediate_size`, or 2 / 3 · ffn_mult · hidden rounded up."""
    if ffn_config.content.get("intermediate_size") is not None:
        return ffn_config.get_int("intermediate_size")
    ffn_hidden = int(2 * ffn_config.get_number("ffn_mult") * config.get_int("hidden_size") / 3)
    return -(-ffn_hidden // _FFN_MULTIPLE) * _FFN_MULTIPLE
