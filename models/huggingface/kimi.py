"""Parse Kimi Linear and Kimi K3, which mix gated linear attention and MLA."""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.layer_kinds import (
    BlockOverrides,
    apply_block_overrides,
    dense_block_overrides,
    parse_moe_layers,
)
from rehearsal.models.huggingface.llama_like import parse_llama_variant
from rehearsal.models.state_space import ChunkedScanShape

_PER_LAYER_KEYS = ("layer_types", "mlp_layer_types", "first_k_dense_replace")


def parse_kimi_linear(config: HfConfig) -> ParsedConfig:
    """Parse a Kimi Linear, or the language model of a Kimi K3.

    Source: for Kimi Linear, huggingface/transformers 5.27. For what Kimi K3 adds (full-rank gates,
    latent MoE, attention residuals), public inference engines and the names and shapes of a layer's
    tensors.
    """
    common_config = {k: v for k, v in config.content.items() if k not in _PER_LAYER_KEYS}
    parsed = parse_llama_variant("kimi_linear", HfConfig(common_config))
    shape, linear_attn_config = parsed.shape, config.get_subconfig("linear_attn_config")
    heads = linear_attn_config.get_int("num_heads", config.get_int("linear_num_heads", 32))
    head_dim = linear_attn_config.get_int("head_dim", config.get_int("linear_head_dim", 128))
    conv_kernel = config.get_int("linear_conv_kernel_dim", 4)
    recurrence = ChunkedScanShape(
        rule="delta",
        heads=heads,
        head_dim=head_dim,
        num_groups=heads,
        state_dim=head_dim,
        conv_kernel=linear_attn_config.get_int("short_conv_kernel_size", conv_kernel),
        decay_rank=head_dim,
        gate_rank=0
        if linear_attn_config.get_bool("use_full_rank_gate", default=False)
        else head_dim,
    )
    if config.get_bool("mla_use_output_gate", default=False):
        shape = replace(shape, variant=replace(shape.traits, output_gate="feature"))
    if residual_block_size := config.get_int("attn_res_block_size", 0, minimum=0):
        shape = replace(shape, mixed_residuals=-(-shape.layers // residual_block_size))
    if shape.experts:
        latent_size = config.get_int("routed_expert_hidden_size", 0, minimum=0)
        has_latent_norm = config.get_bool("latent_moe_use_norm", default=False)
        experts = replace(shape.experts, latent=latent_size, has_latent_norm=has_latent_norm)
        shape = replace(shape, experts=experts)
    block_overrides: list[list[BlockOverrides]] = [
        [
            {"recurrence": recurrence} if name == "linear_attention" else {}
            for name in _parse_layer_types(config, linear_attn_config, shape.layers)
        ]
    ]
    if shape.experts:
        is_moe_layer = parse_moe_layers(
            config.with_defaults({"first_k_dense_replace": 1}), shape.layers
        )
        block_overrides.append(dense_block_overrides(shape, is_moe_layer))
    return parsed._replace(shape=apply_block_overrides(shape, *block_overrides))


def _parse_layer_types(
    config: HfConfig, linear_attn_config: HfConfig, num_layers: int
) -> list[str]:
    """Return each block's type; by default every fourth has full attention."""
    if names := config.get_str_list("layer_types"):
        return names
    layer_numbers = linear_attn_config.get_int_list("full_attn_layers")
    full_attention_indices = [n - 1 for n in layer_numbers] or [
        i for i in range(num_layers) if i and i % 4 == 0
    ]
    return [
        "full_attention" if index in full_attention_indices else "linear_attention"
        for index in range(num_layers)
    ]
