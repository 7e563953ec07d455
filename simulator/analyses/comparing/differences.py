"""What one plan gives otherwise than another."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.defaults import automatic_values, with_micro_batches

_SAYS_NOTHING = {"title", "description", "expect"}
_DERIVED = "parallelism.data"  # of the other degrees and the devices
_AUTOMATIC = {
    "batch.micro": ("parallelism.zero", "parallelism.shard", "parallelism.recompute"),
    "parallelism.zero": ("parallelism.shard",),
    "parallelism.recompute": (),
}
"""Keys with automatic defaults, and the keys that are chosen along with each."""


class Change(NamedTuple):
    """Two values of a key; None where there is none.

    Fields:
        before, after: as they hold, defaults included.
        given: as the second plan writes it.
    """

    before: Any
    after: Any
    given: Any


def comparable(first: Plan, second: Plan) -> tuple[Plan, Plan]:
    """Both plans, each with its automatic defaults written where the other has a value.

    A written value is thus compared with the one that the other plan is predicted with.
    """

    def pinned(plan: Plan, other: Plan) -> Plan:
        keys = {
            each
            for key, along in _AUTOMATIC.items()
            if other.is_written(key) and not plan.is_written(key)
            for each in (key, *along)
        }
        values = {k: v for k, v in automatic_values(plan).items() if k in keys}
        return plan.replace(values) if values else plan

    return pinned(first, second), pinned(second, first)


def differences(first: Plan, second: Plan) -> dict[str, Change]:
    """Dotted keys that have other values.

    What follows from other keys is no difference, and neither is a default that only
    one of the plans writes. Runs are compared where both plans say how long they are.
    """
    silent = _SAYS_NOTHING if first.run and second.run else {*_SAYS_NOTHING, "run"}
    a, b = (
        plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
        for plan in (first, second)
    )
    meant = [
        with_micro_batches(plan).model_dump(by_alias=True, exclude_none=True)
        for plan in (first, second)
    ]
    changes = {
        key: Change(_at(meant[0], key), _at(meant[1], key), given)
        for key, given in _unequal(a, b, "")
        if key.partition(".")[0] not in silent and key != _DERIVED
    }
    return {key: each for key, each in changes.items() if each.before != each.after}


def between(first: Plan, changed: Mapping[str, Any]) -> Plan:
    """The first plan with some values of the second.

    Raises:
        PlanError: these values are not valid without others.
    """
    return first.replace({_DERIVED: None, **changed})


def _unequal(
    first: Mapping[str, Any], second: Mapping[str, Any], prefix: str
) -> Iterator[tuple[str, Any]]:
    """Keys of unequal values, and the second ones; tables of only one stay whole."""
    for name in {**first, **second}:
        key = f"{prefix}{name}"
        empty: dict[str, Any] | None = None if prefix or key in _SAYS_NOTHING else {}
        a, b = first.get(name, empty), second.get(name, empty)
        if isinstance(a, Mapping) and isinstance(b, Mapping):
            yield from _unequal(a, b, f"{key}.")
        elif a != b:
            yield key, b


def _at(tables: Mapping[str, Any], key: str) -> Any:
    value: Any = tables
    for name in key.split("."):
        value = value.get(name) if isinstance(value, Mapping) else None
    return value
