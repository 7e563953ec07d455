"""Sets of overrides that a sweep treats as the named values of one key."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.planning.sections.short_keys import expand_key, is_plan_key
from rehearsal.simulator.planning.text.bare_key_names import (
    list_changed_schemes,
    list_swept_schemes,
    resolve_for_schemes,
    resolve_gpus,
    resolve_swept_keys,
)
from rehearsal.simulator.planning.text.file_references import resolve_override_paths
from rehearsal.simulator.planning.text.overrides import Overrides, to_overrides
from rehearsal.simulator.planning.text.swept_values import parse_swept_values
from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
from rehearsal.simulator.planning.variants import Variant

PLAN_KEY = "plan"
"""Stands for the base plan in a sweep of several."""
VARIANT_KEY = "variant"
Variants = Mapping[str, Overrides]
"""Overrides by the name of their variant."""


class VariantName(str):  # noqa: SLOT000 - it has an attribute
    """The name of a variant, which carries its overrides through the settings of a sweep."""

    changes: Mapping[str, Any]


def add_variants(
    over: Any, variants: Any, tables: Collection[str] | None = None, *, plans: Sequence[Plan] = ()
) -> Any:
    """Return a user's parsed values by key, after the names of their `Variants`, if any.

    Args:
        tables: The top-level tables in which short keys are looked up. Default: all.
        plans: The training plans of the sweep, whose scheme functions add keys.

    Raises:
        PlanError: `variants` has another form, or an unknown key.
    """
    over = parse_swept_values(over, tables)
    schemes: Sequence[object] = [plan.synchronization.scheme for plan in plans]
    is_rl = any(plan.rollout for plan in plans)
    if variants is None:
        return resolve_swept_keys(over, schemes, is_rl=is_rl)
    if not isinstance(over, Mapping | None):
        return over  # `expand_sweep` has the message
    is_valid = isinstance(variants, Mapping) and all(
        isinstance(overrides, Mapping | str | list) for overrides in variants.values()
    )
    if not (is_valid and variants):
        hint = 'use e.g. {"plain": {}, "DiLoCo": {"scheme": "diloco", "period": 100}}'
        issue = PlanIssue("variants", "must be a dict of overrides by name", hint)
        raise PlanError([issue], "the request")
    schemes = list_swept_schemes(over) or schemes
    names = [*map(VariantName, variants)]
    for name, overrides in zip(names, variants.values(), strict=True):
        requests = resolve_gpus(to_overrides(overrides), is_rl=is_rl)
        name.changes = {
            expand_key(override.raw_key, tables) if tables else override.key: override.value
            for override in resolve_for_schemes(requests, schemes)
        }
    keys = dict.fromkeys(key for name in names for key in name.changes)
    if unknown := [key for key in keys if not is_plan_key(key) and key not in SECTIONS]:
        raise PlanError([*map(unknown_dotted_key_issue, unknown)], "the request")
    schemes = [scheme for name in names for scheme in list_changed_schemes(name.changes, schemes)]
    return {VARIANT_KEY: names, **resolve_swept_keys(over or {}, schemes, is_rl=is_rl)}


def expand_variant(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a point, with its variant's overrides in place of the name."""
    changes = dict(settings)
    name = changes.pop(VARIANT_KEY, None)
    return {**name.changes, **changes} if name is not None else changes


def list_point_overrides(plan: PlanFile, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return all overrides of a point, with paths that hold in any folder."""
    changes = expand_variant(settings)
    changes.pop(PLAN_KEY, None)
    return resolve_override_paths(Variant(changes).overrides(plan), Path())
