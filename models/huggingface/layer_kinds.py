"""What blocks of one network differ in, read from lists and patterns of its file.

Each reader gives the changes that a block has over the shape, by the shape's fields;
`with_kinds` joins them to the fewest kinds of blocks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.models.huggingface.values import ConfigError, ConfigValues
from rehearsal.models.transformer_shape import Experts, Kind, TransformerShape

Changes = Mapping[str, Any]
_DENSE: Changes = {"experts": None}
_WORDS = {"recurrence": "state", "experts": "dense", "window": "windowed"}
_SIDES = {"source": "encoder", "first target": "decoder", "target": "decoder"}
"""Names of blocks that differ in a field; others are called `other`."""


def layer_types(values: ConfigValues, layers: int, period: int = 0) -> list[str]:
    """Kind of attention of each block.

    Args:
        values: of the file.
        layers: blocks [1].
        period: blocks from one with full attention to the next, where the file does not
            say; 0 where all are full [1].
    """
    names = values.names("layer_types", "layers_block_type")
    if names:
        return names[:layers] + names[-1:] * (layers - len(names))
    if values.flag("use_sliding_window", default=False):
        first = values.integer("max_window_layers", 0, least=0)
        return ["full_attention" if i < first else "local" for i in range(layers)]
    period = values.integer(values.first(*_PERIODS), period, least=0)
    every = range(1, layers + 1)
    return ["local" if period and i % period else "full_attention" for i in every]


_PERIODS = ("sliding_window_pattern", "_sliding_window_pattern", "full_attention_interval")


def sparse_layers(values: ConfigValues, layers: int) -> list[bool]:
    """Whether each block has experts: by a list, a first one, or a step."""
    names = values.names("mlp_layer_types")
    if names:
        return [name != "dense" for name in names[:layers]]
    listed = values.content.get("moe_layer_freq")
    if isinstance(listed, list):
        return [bool(is_sparse) for is_sparse in listed[:layers]]
    chosen = values.numbers("moe_layers", "moe_layers_enum")
    if chosen:
        return [index in chosen for index in range(layers)]
    first = values.integer("first_k_dense_replace", 0, least=0)
    step = values.integer("decoder_sparse_step", 1)
    step = values.integer("interleave_moe_layer_step", step)
    step = values.integer("moe_layer_freq", step)
    dense = values.numbers("mlp_only_layers")
    return [
        index >= first and (index + 1) % step == 0 and index not in dense for index in range(layers)
    ]


def dense_changes(
    shape: TransformerShape, sparse: Sequence[bool], feed_forward: int = 0
) -> list[Changes]:
    """Changes of the blocks without experts.

    Args:
        shape: with experts.
        sparse: whether each block has them.
        feed_forward: inner width of the others; 0 for that of the shape [1].
    """
    own = {"feed_forward": feed_forward} if feed_forward else {}
    dense: Changes = {**_DENSE, **own}
    if len(sparse) != shape.layers:
        raise ConfigError(f"mlp_layer_types: has {len(sparse)} entries for {shape.layers} layers")
    return [{} if is_sparse else dense for is_sparse in sparse]


def with_kinds(shape: TransformerShape, *changes: Sequence[Changes]) -> TransformerShape:
    """The shape with blocks that differ.

    Args:
        shape: of all blocks.
        changes: lists with an entry for each block; later ones go first.
    """
    merged = [
        tuple(sorted({k: v for each in of_block for k, v in each.items()}.items()))
        for of_block in zip(*changes, strict=True)
    ]
    if len(set(merged)) == 1:
        return replace(shape, **dict(merged[0]))
    num_dense = next((i for i, change in enumerate(merged) if not change), 0)
    dense = (tuple(_DENSE.items()),) * num_dense
    if shape.experts and merged == [*dense, *[()] * (shape.layers - num_dense)]:
        experts: Experts = replace(shape.experts, dense_layers=num_dense)
        return replace(shape, experts=experts)
    return replace(shape, kinds=tuple(Kind(_named(each), each) for each in merged))


def _named(changes: tuple[tuple[str, Any], ...]) -> str:
    fields = [name for name, _ in changes]
    words = [_WORDS[name] for name in _WORDS if name in fields]
    if side := dict(changes).get("side"):
        words = [_SIDES[side], *words]
    return " ".join([*(words or ["other"] * bool(fields)), "block"])
