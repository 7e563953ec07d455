"""Validates the block indices of per-layer overrides."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase

from rehearsal.models.model import Model
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.chosen_blocks import numbers, parts, stage_sizes
from rehearsal.simulator.planning.layer_settings import holds
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection

_MODEL = ("model.layers", "model.name")
_SLICES = (
    'use indices from 0 or Python slices: "3", ":8" for the first 8, "-8:" for the'
    ' last 8, "::4" for every fourth'
)


def number_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Faults in the block numbers of choices for layers.

    Args:
        parallelism: with the choices.
        model: whose blocks they count, none told apart yet.
    """
    for index, rule in enumerate(parallelism.layers):
        key = f"parallelism.layers[{index}]"
        yield from _rule_faults(parallelism, rule, key, model)


def unmatched_faults(parallelism: ParallelismSection, model: Model) -> Iterator[Fault]:
    """Names and numbers that no block has together.

    Args:
        parallelism: with the choices.
        model: with its blocks told apart.
    """
    for index, rule in enumerate(parallelism.layers):
        is_named = any(fnmatchcase(layer.name, rule.match) for layer in model.layers)
        if is_named and not any(holds(rule, index, layer) for layer in model.layers):
            key = f"parallelism.layers[{index}].match"
            problem = f"'{rule.match}' matches none of the selected blocks"
            yield Fault(key, problem, "change the pattern or the block indices")


def _rule_faults(
    parallelism: ParallelismSection, rule: LayerSection, key: str, model: Model
) -> Iterator[Fault]:
    """Faults in the numbers of one table."""
    if rule.blocks is not None:
        at = f"{key}.blocks"
        yield from _text_faults(rule.blocks, model.num_blocks, model.name, at, _MODEL)
    if rule.stage_blocks is None:
        return
    at = f"{key}.stage_blocks"
    if parallelism.balance == "time":
        problem = 'cannot be combined with balance = "time", which chooses the stages later'
        remedy = "set parallelism.stages, or select layers with blocks"
        yield Fault(at, problem, remedy, involves=("parallelism.balance",))
        return
    most = max(stage_sizes(parallelism, model))
    where = f"the largest stage of {model.name}"
    involves = (*_MODEL, "parallelism.pipeline", "parallelism.stages")
    yield from _text_faults(rule.stage_blocks, most, where, at, involves)


def _text_faults(
    text: str, count: int, where: str, key: str, involves: tuple[str, ...]
) -> Iterator[Fault]:
    """The first part of a text that chooses nothing among some blocks."""
    for part in parts(text):
        try:
            chosen = numbers(part, count)
        except ValueError as error:
            yield Fault(key, str(error), _SLICES)
            return
        if not chosen:
            problem = f"'{part}' selects none of the {count} blocks of {where}"
            remedy = f"the last index is {count - 1}" if count else "remove it"
            yield Fault(key, problem, remedy, involves=involves)
            return
