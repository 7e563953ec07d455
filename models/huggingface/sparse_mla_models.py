"""Parse the configs of GLM-5.3-Flash, Hy4 and Mistral Large 4, whose MLA has an indexer."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.hybrid_models import parse_kimi_delta_attention
from rehearsal.models.huggingface.llama_like import parse_equal_blocks, parse_indexer
from rehearsal.models.huggingface.per_block_overrides import (
    BlockOverrides,
    apply_block_overrides,
    dense_block_overrides,
    parse_moe_layers,
    recurrent_block_overrides,
    shared_indexer_overrides,
)
from rehearsal.models.transformer_layers.transformer_shape import ConnectionShape, TransformerShape

_HY_V4_INDEXER_PERIOD = 4


def parse_glm5_next(config: HfConfig) -> ParsedConfig:
    """Read a GLM-5.3-Flash config.json, with linear attention, pooled keys and several streams."""
    config = config.with_defaults({"linear_num_heads": 64})
    parsed = _parse_sparse_mla("glm5_next", config)
    indexer = parse_indexer(config)._replace(
        pool_size=config.get_int("index_kpool", 16), has_pool_gates=True
    )
    connections = ConnectionShape(
        sinkhorn_iterations=config.get_int("hc_sinkhorn_iters", 20), has_merge_weights=False
    )
    streams = config.get_int("hc_mult", 4, minimum=2)
    shape = replace(parsed.shape, indexer=indexer, streams=streams, connections=connections)
    mixers = recurrent_block_overrides(config, shape.layers, parse_kimi_delta_attention(config))
    return parsed._replace(shape=_apply_layer_lists(shape, config, mixers, num_dense=3))


def parse_hy_v4(config: HfConfig) -> ParsedConfig:
    """Read a Hy4 config.json, with gated MLA and streams that are not mixed."""
    parsed = _parse_sparse_mla("hy_v4", config)
    shape = replace(
        parsed.shape,
        streams=config.get_int("hc_mult", 4, minimum=2),
        connections=ConnectionShape(norms_input=False),
    )
    config = config.with_defaults({"index_topk_freq": _HY_V4_INDEXER_PERIOD})
    return parsed._replace(shape=_apply_layer_lists(shape, config, num_dense=1))


def parse_mistral_large4(config: HfConfig) -> ParsedConfig:
    """Read a Mistral Large 4 config.json; blocks may lack RoPE, or reuse an earlier KV latent."""
    parsed = _parse_sparse_mla("mistral_large4", config)
    shape = parsed.shape
    latent = shape.latent
    assert latent is not None, "`kv_lora_rank` is required"
    indices = range(shape.layers)

    # Despite the key's name, a 1 marks a block with RoPE.
    period = config.get_int("no_rope_layer_interval", 4)
    default_flags = [(index + 1) % period for index in indices]
    rope_flags = _get_layer_list(config, "no_rope_layers", default_flags)
    without_rope = {
        "latent": replace(latent, qk_nope_head_dim=latent.qk_head_dim, qk_rope_head_dim=0)
    }
    positions: list[BlockOverrides] = [{} if flag else without_rope for flag in rope_flags]
    sources = _get_layer_list(config, "kv_source_layers", list(indices))
    sharing: list[BlockOverrides] = [
        {} if source == index else {"kv_products": 0} for index, source in enumerate(sources)
    ]
    return parsed._replace(shape=_apply_layer_lists(shape, config, positions, sharing, num_dense=1))


def _parse_sparse_mla(model_type: str, config: HfConfig) -> ParsedConfig:
    """Read the model as if every block had experts, MLA and an indexer."""
    parsed = parse_equal_blocks(model_type, config)
    top_k = config.get_int("index_topk", 2048)
    return parsed._replace(shape=replace(parsed.shape, indexer=parse_indexer(config), window=top_k))


def _apply_layer_lists(
    shape: TransformerShape, config: HfConfig, *others: list[BlockOverrides], num_dense: int
) -> TransformerShape:
    """Apply the dense blocks, by default the first `num_dense`, shared indexers and `others`."""
    config = config.with_defaults({"first_k_dense_replace": num_dense})
    dense_overrides = dense_block_overrides(shape, parse_moe_layers(config, shape.layers))
    indexer_overrides = shared_indexer_overrides(config, shape.layers)
    return apply_block_overrides(shape, dense_overrides, indexer_overrides, *others)


def _get_layer_list(config: HfConfig, key: str, default: list[int]) -> list[int]:
    """Return a list with an integer for each block, which `default` has too."""
    values = config.get_int_list(key) or default
    if len(values) < len(default):
        raise ConfigError(f"{key}: has {len(values)} entries for {len(default)} layers")
    return values[: len(default)]
