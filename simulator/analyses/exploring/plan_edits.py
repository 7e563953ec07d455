"""Apply the edits of a panel to a plan, and unset the keys that they make obsolete.

Edits always apply to the original plan, so undoing one brings back every key that it unset.
Besides the overrides of a `Variant`, an edit unsets the keys that it conflicts with, because the
user adopts the edited plan and is told which keys it lost or gained.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.analyses.exploring.controls import (
    SCHEME_KEY,
    TOPOLOGY_KEY,
    dump_written_keys,
)
from rehearsal.simulator.analyses.exploring.suggested_settings import suggest_settings
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import (
    COUNT_KEYS,
    DP_SIZE_KEY,
    OBSOLETE_KEYS,
    Variant,
    find_dependent_overrides,
    list_foreign_keys,
)

# The tables whose keys give way to an edit that they conflict with, besides `[parallelism]`.
_YIELDING_TABLES = {
    "model.name": "model",
    SCHEME_KEY: "synchronization",
    "cluster.nodes": "cluster.network",
    TOPOLOGY_KEY: "cluster.network",
}
# Edits of these tables may be invalid without their suggested settings.
_COMPLETED_TABLES = ("synchronization.", "cluster.network.", "run.")
# A conflict with one of these is the user's to resolve.
_FIXED_KEYS = frozenset(
    {
        *(f"parallelism.{name}" for name in ("tensor", "pipeline", "context", "zero", "recompute")),
        *(f"cluster.network.{name}" for name in ("topology", "link", "nics_per_node")),
    }
)


class EditedPlan(NamedTuple):
    """The outcome of edits: a plan, or the error that prevents one.

    Fields:
        overrides: The edits, the suggested values, and None for each key that they unset.
        unset: Why each of those keys is unset.
        suggested: The values that complete the edits.
    """

    plan: Plan | PlanError
    overrides: Mapping[str, Any]
    unset: Mapping[str, str]
    suggested: Mapping[str, Any] = MappingProxyType({})


def drop_obsolete_edits(edits: Mapping[str, Any], key: str, value: Any) -> dict[str, Any]:
    """Return the earlier edits of other keys that still apply once `key` has a new value."""
    obsolete = {key, *OBSOLETE_KEYS.get(key, ()), *list_foreign_keys(key, value)}
    if key in COUNT_KEYS:
        obsolete.update(COUNT_KEYS)
    return {other: edits[other] for other in edits if other not in obsolete}


def apply_edits(original: Plan, edits: Mapping[str, Any]) -> EditedPlan:
    """Return `original` with new values by dotted key, and with the settings that they need."""
    size_edits = {key: edits[key] for key in edits if not key.startswith(_COMPLETED_TABLES)}
    if size_edits == edits:
        return _override(original, edits)
    resized = _override(original, size_edits).plan
    suggestions = suggest_settings(original if isinstance(resized, PlanError) else resized, edits)
    suggested = {
        key: value
        for key, value in suggestions.items()
        if key not in edits and not original.is_written(key)
    }
    return _override(original, {**edits, **suggested})._replace(suggested=suggested)


def _override(original: Plan, edits: Mapping[str, Any]) -> EditedPlan:
    if not edits:
        return EditedPlan(original, {}, {})
    written = dump_written_keys(original)

    def may_unset(key: str) -> bool:
        is_handled = key in edits or key in unset
        return not is_handled and get_by_dotted_key(written, key) is not None

    unset: dict[str, str] = {}
    for edited_key, dependents in find_dependent_overrides(original, edits).items():
        reason = f"it belongs to the previous {edited_key}"
        unset |= {key: reason for key, value in dependents.items() if value is None}
    tables = {"parallelism", *(_YIELDING_TABLES.get(key, "") for key in edits)} - {""}
    while True:
        overrides = _drop_emptied_tables(
            written, Variant(edits).overrides(original) | dict.fromkeys(unset)
        )
        try:
            plan = original.replace(overrides)
        except PlanError as error:
            conflicts = (
                (key, problem)
                for key, problem in _iter_conflicts(error)
                if may_unset(key) and key.rpartition(".")[0] in tables and key not in _FIXED_KEYS
            )
            if (conflict := next(conflicts, None)) is None:
                return EditedPlan(error, overrides, unset)
            unset[conflict[0]] = conflict[1]
        else:
            unset.pop(DP_SIZE_KEY, None)  # it is derived again, so nothing is lost
            return EditedPlan(plan, overrides, unset)


def _iter_conflicts(error: PlanError) -> Iterator[tuple[str, str]]:
    """Yield the keys that may cause an error, each with its problem; the likeliest first."""
    yield from ((issue.key, issue.problem) for issue in error.faults)
    yield from ((key, issue.problem) for issue in error.faults for key in issue.related_keys)


def _drop_emptied_tables(written: Mapping[str, Any], overrides: dict[str, Any]) -> dict[str, Any]:
    """Unset an optional table as a whole if the overrides unset all of its keys."""
    for table in ("cluster.network", "run"):
        keys = {f"{table}.{name}" for name in get_by_dotted_key(written, table) or ()}
        changes = {key: value for key, value in overrides.items() if key.startswith(f"{table}.")}
        if changes and keys <= changes.keys() and all(value is None for value in changes.values()):
            overrides = {key: overrides[key] for key in overrides if key not in changes}
            overrides[table] = None
    return overrides
