"""Selects transformer blocks by index, since they all share one name.

[[parallelism.layers]]
match = "block"
blocks = ":8, -1"      # the first eight and the last of the model
recompute = "full"

[[parallelism.layers]]
match = "block"
stage_blocks = ":2"    # the first two of each stage: Megatron's method "block"
recompute = "full"

Numbers count blocks from 0, embedding and head left out, as names of weights do
(`layers.3.…`); several are written as slices of Python, which say `the first`, `the
last` and `every fourth` without knowing how many there are. Blocks for which the same
tables hold stay one object, and are priced once; a model of whose blocks no table
speaks by number stays as it is.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import accumulate, chain, pairwise

from rehearsal.models.model import Layer, Model
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection

_NUMBER = r"(-?\d{1,7})"
_PART = re.compile(rf"{_NUMBER}|{_NUMBER}?:{_NUMBER}?(?::([1-9]\d{{0,6}})?)?")


def numbers(text: str, count: int) -> frozenset[int]:
    """Numbers that a text such as `:2, 5, -1` chooses among `count`.

    Raises:
        ValueError: a part is neither a number nor a slice.

    >>> sorted(numbers(":2, 5, -1", 8))
    [0, 1, 5, 7]
    """
    return frozenset(chain.from_iterable(_part(part, count) for part in parts(text)))


def parts(text: str) -> list[str]:
    """Numbers and slices of a text."""
    return [part.strip() for part in text.split(",")]


def _part(text: str, count: int) -> range:
    match = _PART.fullmatch(text)
    if match is None:
        raise ValueError(f"'{text}' is neither an index nor a slice")
    number, first, end, step = (int(bound) if bound else None for bound in match.groups())
    if number is None:
        return range(count)[first:end:step]
    return range(count)[number : number + 1 or None]


def with_chosen_blocks(model: Model, parallelism: ParallelismSection) -> Model:
    """A model whose blocks say which of a plan's tables hold by number.

    Args:
        model: as it is built.
        parallelism: with the tables, and the stages in which they may count.
    """
    rules = parallelism.layers
    if not any(rule.counts_blocks for rule in rules):
        return model
    sizes: tuple[int, ...] = ()
    if any(rule.stage_blocks is not None for rule in rules):
        sizes = stage_sizes(parallelism, model)
    return _told_apart(model, rules, sizes)


def stage_sizes(parallelism: ParallelismSection, model: Model) -> tuple[int, ...]:
    """Blocks of each virtual stage, as far as they come out even."""
    number = parallelism.num_stages
    even = model.even_stages(number) if model.is_captured else None
    return parallelism.stages or even or (model.num_blocks // number,) * number


@lru_cache(maxsize=256)
def _told_apart(model: Model, rules: tuple[LayerSection, ...], sizes: tuple[int, ...]) -> Model:
    count = model.num_blocks
    chosen = [_chosen(rule, count, sizes) for rule in rules]
    known: dict[tuple[Layer, tuple[int, ...]], Layer] = {}
    layers: list[Layer] = []
    number = 0
    for layer in model.layers:
        if layer.role != "block":
            layers.append(layer)
            continue
        rules_of_block = tuple(place for place, blocks in enumerate(chosen) if number in blocks)
        made = known.setdefault(
            (layer, rules_of_block),
            replace(layer, choices=rules_of_block) if rules_of_block else layer,
        )
        layers.append(made)
        number += 1
    return replace(model, layers=tuple(layers))


def _chosen(rule: LayerSection, count: int, sizes: Sequence[int]) -> frozenset[int]:
    """Blocks that a table chooses by number; none if it names no numbers."""
    if not rule.counts_blocks:
        return frozenset()
    chosen = numbers(":" if rule.blocks is None else rule.blocks, count)
    if rule.stage_blocks is None:
        return chosen
    return chosen & {
        begin + number
        for begin, end in pairwise([0, *accumulate(sizes)])
        for number in numbers(rule.stage_blocks, end - begin)
    }
