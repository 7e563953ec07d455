"""Select the transformer blocks that a `[[parallelism.layers]]` rule applies to, by index.

    [[parallelism.layers]]
    match = "block"
    blocks = ":8, -1"      # the first eight and the last of the model
    recompute = "full"

    [[parallelism.layers]]
    match = "block"
    stage_blocks = ":2"    # the first two of each stage: Megatron's method "block"
    recompute = "full"

Indices start at 0 and skip the embedding and the head, as parameter names do (`layers.3.…`). Ranges
use Python's slice syntax, because a slice does not depend on the layer count, and the end of `0-7`
is ambiguous. Blocks that match the same rules remain one object, so their time is estimated once.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, chain, pairwise

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.planning.sections.parallelism import LayerSection, ParallelismSection

_INDEX = r"(-?\d{1,7})"
_INDEX_OR_SLICE = re.compile(rf"{_INDEX}|{_INDEX}?:{_INDEX}?(?::([1-9]\d{{0,6}})?)?")


def parse_block_indices(text: str, num_blocks: int) -> frozenset[int]:
    """Return the block indices that a list such as `:2, 5, -1` selects.

    Raises:
        ValueError: If an item is neither an index nor a slice.

    >>> sorted(parse_block_indices(":2, 5, -1", 8))
    [0, 1, 5, 7]
    """
    ranges = (_parse_selector(selector, num_blocks) for selector in split_selectors(text))
    return frozenset(chain.from_iterable(ranges))


def split_selectors(text: str) -> list[str]:
    """Split a comma-separated list into its indices and slices."""
    return [selector.strip() for selector in text.split(",")]


def _parse_selector(text: str, num_blocks: int) -> range:
    match = _INDEX_OR_SLICE.fullmatch(text)
    if match is None:
        raise ValueError(f"'{text}' is neither an index nor a slice")
    index, start, stop, step = (int(bound) if bound else None for bound in match.groups())
    if index is None:
        return range(num_blocks)[start:stop:step]
    # Index -1 needs the stop None: the slice [-1:0] is empty.
    return range(num_blocks)[index : index + 1 or None]


def with_block_selection(model: Model, parallelism: ParallelismSection) -> Model:
    """Tag each block of the model with the layer rules that select it by index."""
    rules = parallelism.layers
    if not any(rule.selects_blocks for rule in rules):
        return model
    blocks_per_stage: tuple[int, ...] = ()
    if any(rule.stage_blocks is not None for rule in rules):
        blocks_per_stage = get_blocks_per_stage(parallelism, model)
    return _tag_blocks(model, rules, blocks_per_stage)


def get_blocks_per_stage(parallelism: ParallelismSection, model: Model) -> tuple[int, ...]:
    """Return the number of blocks in each virtual stage; an even split by default."""
    num_stages = parallelism.num_stages
    even_split = model.even_partition(num_stages) if model.is_captured else None
    return parallelism.stages or even_split or (model.num_blocks // num_stages,) * num_stages


def _tag_blocks(
    model: Model, rules: tuple[LayerSection, ...], blocks_per_stage: tuple[int, ...]
) -> Model:
    num_blocks = model.num_blocks
    blocks_by_rule = [_select_blocks(rule, num_blocks, blocks_per_stage) for rule in rules]
    tagged_layers: dict[tuple[Layer, tuple[int, ...]], Layer] = {}
    layers: list[Layer] = []
    block_index = 0
    for layer in model.layers:
        if layer.role != "block":
            layers.append(layer)
            continue
        rule_indices = tuple(i for i, blocks in enumerate(blocks_by_rule) if block_index in blocks)
        tagged_layer = replace(layer, rule_indices=rule_indices) if rule_indices else layer
        # Blocks with the same rules must stay one object, so that they are timed once.
        layers.append(tagged_layers.setdefault((layer, rule_indices), tagged_layer))
        block_index += 1
    return replace(model, layers=tuple(layers))


def _select_blocks(
    rule: LayerSection, num_blocks: int, blocks_per_stage: Sequence[int]
) -> frozenset[int]:
    """Return the blocks that a rule selects by index; empty if it has no indices."""
    if not rule.selects_blocks:
        return frozenset()
    selected = parse_block_indices(":" if rule.blocks is None else rule.blocks, num_blocks)
    if rule.stage_blocks is None:
        return selected
    return selected & {
        start + offset
        for start, end in pairwise([0, *accumulate(blocks_per_stage)])
        for offset in parse_block_indices(rule.stage_blocks, end - start)
    }
