"""What one plan gives otherwise than another."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import apply_auto_defaults, automatic_values

_METADATA_KEYS = {"title", "description", "expect"}
_DP_SIZE_KEY = "parallelism.data"  # derived from the other parallel sizes
_AUTOMATIC_KEYS = {
    "batch.micro": ("parallelism.zero", "parallelism.shard", "parallelism.recompute"),
    "parallelism.zero": ("parallelism.shard",),
    "parallelism.recompute": (),
}
"""Keys with automatic defaults, and the keys that are chosen along with each."""


class KeyChange(NamedTuple):
    """The values of a key in two plans; None if unset.

    Fields:
        before, after: The effective values, including defaults.
        explicit: The value as written in the second plan.
    """

    before: Any
    after: Any
    explicit: Any


def pin_automatic_defaults(first: Plan, second: Plan) -> tuple[Plan, Plan]:
    """Make each plan's automatic defaults explicit where the other sets the key.

    An explicit value is then compared with the value that the other plan runs with.
    """

    def pin_defaults(plan: Plan, other: Plan) -> Plan:
        keys = {
            pinned_key
            for key, dependent_keys in _AUTOMATIC_KEYS.items()
            if other.is_written(key) and not plan.is_written(key)
            for pinned_key in (key, *dependent_keys)
        }
        values = {k: v for k, v in automatic_values(plan).items() if k in keys}
        return plan.replace(values) if values else plan

    return pin_defaults(first, second), pin_defaults(second, first)


def diff_plans(first: Plan, second: Plan) -> dict[str, KeyChange]:
    """Return the changes between two plans, by dotted key.

    Derived keys are ignored, and so are defaults that only one plan writes out. The `run` sections
    are compared only if both plans have one.
    """
    ignored_sections = _METADATA_KEYS if first.run and second.run else {*_METADATA_KEYS, "run"}
    first_explicit, second_explicit = (
        plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
        for plan in (first, second)
    )
    effective = [
        apply_auto_defaults(plan).model_dump(by_alias=True, exclude_none=True)
        for plan in (first, second)
    ]
    changes = {
        key: KeyChange(_get_dotted(effective[0], key), _get_dotted(effective[1], key), explicit)
        for key, explicit in _iter_unequal_values(first_explicit, second_explicit, "")
        if key.partition(".")[0] not in ignored_sections and key != _DP_SIZE_KEY
    }
    return {key: change for key, change in changes.items() if change.before != change.after}


def _apply_changes(first: Plan, values: Mapping[str, Any]) -> Plan:
    """Return `first` with some values of the second plan.

    Raises:
        PlanError: the values are invalid without further changes.
    """
    return first.replace({_DP_SIZE_KEY: None, **values})


def _iter_unequal_values(
    first: Mapping[str, Any], second: Mapping[str, Any], prefix: str
) -> Iterator[tuple[str, Any]]:
    """Yield each differing key with its value in `second`.

    A nested table that only one plan has is yielded as one value.
    """
    for name in {**first, **second}:
        key = f"{prefix}{name}"
        default: dict[str, Any] | None = None if prefix or key in _METADATA_KEYS else {}
        first_value, second_value = first.get(name, default), second.get(name, default)
        if isinstance(first_value, Mapping) and isinstance(second_value, Mapping):
            yield from _iter_unequal_values(first_value, second_value, f"{key}.")
        elif first_value != second_value:
            yield key, second_value


def _get_dotted(tables: Mapping[str, Any], key: str) -> Any:
    value: Any = tables
    for name in key.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value
