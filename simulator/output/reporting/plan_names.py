"""Name plans by what sets them apart."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.section_registry import TEXT_KEYS
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values

_REPORT_KEYS = frozenset({*TEXT_KEYS, "expect", "imported"})  # they change no prediction
_MAX_NAMED_KEYS = 3


def list_differing_keys(plans: Sequence[PlanFile]) -> list[str]:
    """Return the dotted keys that some plan writes, and in whose value the plans differ."""
    written = [
        dict(iter_dotted_values(p.model_dump(by_alias=True, exclude_unset=True))) for p in plans
    ]
    effective = [_list_values(plan) for plan in plans]
    keys = []
    for key in dict.fromkeys(key for values in written for key in values):
        values = [
            own.get(key, other.get(key)) for own, other in zip(written, effective, strict=True)
        ]
        if key.partition(".")[0] not in _REPORT_KEYS and values.count(values[0]) < len(values):
            keys.append(key)
    return keys


def name_scheme(plan: Plan) -> str:
    """Return a plan's scheme with the options that it states, such as `local-sgd, period 4`."""
    sync = plan.synchronization
    stated = [key for key in sync.spec.keys if key in sync.model_fields_set]
    values = {f"synchronization.{key}": getattr(sync, key) for key in stated}
    return ", ".join([name_value("synchronization.scheme", sync.scheme), *_name_values(values)])


def name_plans(plans: Sequence[Plan]) -> list[str]:
    """Return distinct names: the plans' titles, or else their schemes and how else they differ."""
    titles = [plan.title for plan in plans if plan.title]
    if len(set(titles)) == len(plans) > 1:
        return titles
    scheme_keys = {f"synchronization.{key}" for p in plans for key in p.synchronization.spec.keys}
    keys = [
        key
        for key in list_differing_keys(plans)
        if key not in {*scheme_keys, "synchronization.scheme"}
    ]
    names = []
    for plan in plans:
        values = _list_values(plan)
        phrases = _name_values({key: values.get(key) for key in keys})
        names.append(", ".join([name_scheme(plan), *phrases]))
    if len(set(names)) < len(names):
        return [f"{number}. {name}" for number, name in enumerate(names, 1)]
    return names


def _list_values(plan: PlanFile) -> dict[str, Any]:
    return dict(iter_dotted_values(plan.model_dump(by_alias=True)))


def _name_values(values: dict[str, Any]) -> list[str]:
    """Name the first few values. Lists and tables would be too long for a heading."""
    plain = [item for item in values.items() if isinstance(item[1], str | int | float)]
    return [name_value(key, value) for key, value in plain[:_MAX_NAMED_KEYS]]
