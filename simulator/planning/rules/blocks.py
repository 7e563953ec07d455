"""Validates the block indices of per-layer overrides."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase

from rehearsal.models.model import Model
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.block_selection import (
    get_blocks_per_stage,
    parse_block_indices,
    split_selectors,
)
from rehearsal.simulator.planning.layer_settings import rule_matches
from rehearsal.simulator.planning.tables.index import LayerSection, ParallelismSection

_MODEL_DEPTH_KEYS = ("model.layers", "model.name")
_SLICE_SYNTAX_HINT = (
    'use indices from 0 or Python slices: "3", ":8" for the first 8, "-8:" for the'
    ' last 8, "::4" for every fourth'
)


def _check_block_indices(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Check the block indices of all rules, before the blocks are tagged."""
    for index, rule in enumerate(parallelism.layers):
        key = f"parallelism.layers[{index}]"
        yield from _check_rule_block_indices(parallelism, rule, key, model)


def _check_unmatched_rules(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Report rules whose pattern matches none of their selected blocks."""
    for index, rule in enumerate(parallelism.layers):
        name_matches = any(fnmatchcase(layer.name, rule.match) for layer in model.layers)
        if name_matches and not any(rule_matches(rule, index, layer) for layer in model.layers):
            key = f"parallelism.layers[{index}].match"
            problem = f"'{rule.match}' matches none of the selected blocks"
            yield PlanIssue(key, problem, "change the pattern or the block indices")


def _check_rule_block_indices(
    parallelism: ParallelismSection, rule: LayerSection, key: str, model: Model
) -> Iterator[PlanIssue]:
    if rule.blocks is not None:
        indices_key = f"{key}.blocks"
        yield from _check_block_selectors(
            rule.blocks, model.num_blocks, model.name, indices_key, _MODEL_DEPTH_KEYS
        )
    if rule.stage_blocks is None:
        return
    indices_key = f"{key}.stage_blocks"
    if parallelism.balance == "time":
        problem = 'cannot be combined with balance = "time", which chooses the stages later'
        hint = "set parallelism.stages, or select layers with blocks"
        yield PlanIssue(indices_key, problem, hint, related_keys=("parallelism.balance",))
        return
    max_blocks = max(get_blocks_per_stage(parallelism, model))
    scope = f"the largest stage of {model.name}"
    involves = (*_MODEL_DEPTH_KEYS, "parallelism.pipeline", "parallelism.stages")
    yield from _check_block_selectors(rule.stage_blocks, max_blocks, scope, indices_key, involves)


def _check_block_selectors(
    text: str, num_blocks: int, scope: str, key: str, involves: tuple[str, ...]
) -> Iterator[PlanIssue]:
    """Report the first index or slice that is invalid or selects no block."""
    for selector in split_selectors(text):
        try:
            selected = parse_block_indices(selector, num_blocks)
        except ValueError as error:
            yield PlanIssue(key, str(error), _SLICE_SYNTAX_HINT)
            return
        if not selected:
            problem = f"'{selector}' selects none of the {num_blocks} blocks of {scope}"
            hint = f"the last index is {num_blocks - 1}" if num_blocks else "remove it"
            yield PlanIssue(key, problem, hint, related_keys=involves)
            return
