"""Parse how the blocks of one model differ from each other.

Each block gets overrides of the shape's fields. `apply_block_overrides` merges them into as few
kinds of blocks as possible.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.models.attention_layers.state_space_scan import MixerShape
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.transformer_layers.transformer_shape import (
    BlockKind,
    MoeShape,
    TransformerShape,
)

BlockOverrides = Mapping[str, Any]
_DENSE_OVERRIDES: BlockOverrides = {"experts": None}
_NAME_BY_FIELD = {"recurrence": "state", "experts": "dense", "window": "windowed"}
_NAME_BY_SIDE = {"source": "encoder", "first target": "decoder", "target": "decoder"}
"""Words for block names. A block whose overrides are in neither table is called `other`."""


def parse_layer_types(config: HfConfig, num_layers: int, period: int = 0) -> list[str]:
    """Return the attention type of each block.

    `period` is the default interval between full-attention blocks; 0 if all are full.
    """
    names = config.get_str_list("layer_types", "layers_block_type")
    if names:
        # Truncate the list, or repeat its last entry, to get one entry per layer.
        return names[:num_layers] + names[-1:] * (num_layers - len(names))
    if config.get_bool("use_sliding_window", default=False):
        first_local_layer = config.get_int("max_window_layers", 0, minimum=0)
        return ["full_attention" if i < first_local_layer else "local" for i in range(num_layers)]
    period = config.get_int(config.resolve_key(*_PERIOD_KEYS), period, minimum=0)
    layer_numbers = range(1, num_layers + 1)
    return ["local" if period and i % period else "full_attention" for i in layer_numbers]


_PERIOD_KEYS = ("sliding_window_pattern", "_sliding_window_pattern", "full_attention_interval")


def parse_moe_layers(config: HfConfig, num_layers: int) -> list[bool]:
    """Return for each block whether the config.json makes it an MoE block."""
    names = config.get_str_list("mlp_layer_types")
    if names:
        return [name != "dense" for name in names[:num_layers]]
    layer_flags = config.content.get("moe_layer_freq")
    if isinstance(layer_flags, list):
        return [bool(is_moe) for is_moe in layer_flags[:num_layers]]
    moe_indices = config.get_int_list("moe_layers", "moe_layers_enum")
    if moe_indices:
        return [index in moe_indices for index in range(num_layers)]
    first_key = config.resolve_key(
        "first_k_dense_replace", "moe_layer_start_index", "num_dense_layers"
    )
    first_moe_layer = config.get_int(first_key, 0, minimum=0)
    last_moe_layer = config.get_int("moe_layer_end_index", -1, minimum=-1)
    moe_range = range(first_moe_layer, num_layers if last_moe_layer < 0 else last_moe_layer + 1)
    step = config.get_int(config.resolve_key("decoder_sparse_step", "moe_layer_interval"), 1)
    step = config.get_int("interleave_moe_layer_step", step)
    step = config.get_int("moe_layer_freq", step)
    dense_indices = config.get_int_list("mlp_only_layers")
    return [
        index in moe_range and (index + 1) % step == 0 and index not in dense_indices
        for index in range(num_layers)
    ]


def dense_block_overrides(
    shape: TransformerShape, is_moe_layer: Sequence[bool]
) -> list[BlockOverrides]:
    """Return overrides that remove the experts from the dense blocks."""
    if len(is_moe_layer) != shape.layers:
        raise ConfigError(
            f"mlp_layer_types: has {len(is_moe_layer)} entries for {shape.layers} layers"
        )
    return [{} if is_moe else _DENSE_OVERRIDES for is_moe in is_moe_layer]


def recurrent_block_overrides(
    config: HfConfig, num_layers: int, recurrence: MixerShape
) -> list[BlockOverrides]:
    """Return overrides for the linear-attention blocks, by default all but every fourth."""
    layer_types = parse_layer_types(config, num_layers, 4)
    attention_types = {"full_attention", "indexed_attention", "deepseek_sparse_attention"}
    return [{} if name in attention_types else {"recurrence": recurrence} for name in layer_types]


def shared_indexer_overrides(config: HfConfig, num_layers: int) -> list[BlockOverrides]:
    """Return overrides that remove the indexer from the blocks that reuse an earlier selection."""
    key = config.resolve_key("indexer_types", "index_topk_pattern")
    pattern = config.get_str(key) or config.get_str_list(key)
    shared_flags = [entry in {"S", "shared"} for entry in pattern[:num_layers]]
    if not shared_flags:
        step = config.get_int("index_topk_freq", 1)
        offset = config.get_int("index_skip_topk_offset", 2, minimum=0)
        shared_flags = [max(index - offset + 1, 0) % step > 0 for index in range(num_layers)]
    if len(shared_flags) != num_layers:
        raise ConfigError(f"{key}: has {len(shared_flags)} entries for {num_layers} layers")
    return [{"indexer": None} if is_shared else {} for is_shared in shared_flags]


def apply_block_overrides(
    shape: TransformerShape, *override_lists: Sequence[BlockOverrides]
) -> TransformerShape:
    """Return the shape with per-block overrides applied.

    Each list has one entry per block. Later lists take precedence.
    """
    merged = [
        tuple(sorted({k: v for overrides in block_overrides for k, v in overrides.items()}.items()))
        for block_overrides in zip(*override_lists, strict=True)
    ]
    if len(set(merged)) == 1:
        return replace(shape, **dict(merged[0]))
    # If only leading blocks are dense, use `dense_layers`, which plans can override.
    num_dense = next((i for i, overrides in enumerate(merged) if not overrides), 0)
    dense_prefix = (tuple(_DENSE_OVERRIDES.items()),) * num_dense
    unchanged_rest = ((),) * (shape.layers - num_dense)
    if shape.experts and merged == [*dense_prefix, *unchanged_rest]:
        experts: MoeShape = replace(shape.experts, dense_layers=num_dense)
        return replace(shape, experts=experts)
    return replace(
        shape, kinds=tuple(BlockKind(_block_name(overrides), overrides) for overrides in merged)
    )


def _block_name(overrides: tuple[tuple[str, Any], ...]) -> str:
    fields = [name for name, _ in overrides]
    words = [_NAME_BY_FIELD[name] for name in _NAME_BY_FIELD if name in fields]
    if side := dict(overrides).get("side"):
        words = [_NAME_BY_SIDE[side], *words]
    if fields and not words:
        words = ["other"]
    return " ".join([*words, "block"])
