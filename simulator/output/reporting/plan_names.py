"""Name plans by what sets them apart."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.planning.sections.section_registry import TEXT_KEYS
from rehearsal.simulator.planning.sections.synchronization_schemes import HARDWARE_KEYS
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values
from rehearsal.simulator.planning.text.short_toml import shorten_value

_REPORT_KEYS = frozenset({*TEXT_KEYS, "expect", "imported"})  # they change no prediction
_MAX_NAMED_KEYS = 3


def list_differing_keys(plans: Sequence[PlanFile]) -> list[str]:
    """Return the dotted keys that some plan writes, and in whose value the plans differ."""
    written = [
        dict(iter_dotted_values(p.model_dump(by_alias=True, exclude_unset=True))) for p in plans
    ]
    effective = [dict(iter_dotted_values(plan.model_dump(by_alias=True))) for plan in plans]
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
    stated = {f"synchronization.{name}" for name in sync.model_fields_set}
    keys = [key for key in _list_option_keys(plan) if key in stated]
    return ", ".join([name_value("synchronization.scheme", sync.scheme), *_name_values(plan, keys)])


def name_plans(plans: Sequence[Plan]) -> list[str]:
    """Return distinct names: the plans' titles, or else their schemes and how else they differ."""
    titles = [plan.title for plan in plans if plan.title]
    if len(set(titles)) == len(plans) > 1:
        return titles
    named = {"synchronization.scheme"}.union(*map(_list_option_keys, plans))
    keys = [key for key in list_differing_keys(plans) if key not in named]
    names = [", ".join([name_scheme(plan), *_name_values(plan, keys)]) for plan in plans]
    if len(set(names)) < len(names):
        return [f"{number}. {name}" for number, name in enumerate(names, 1)]
    return names


def name_by_differences(plans: Sequence[Plan]) -> list[str]:
    """Return distinct names from the first keys in which plans differ, or else number them."""
    keys = list_differing_keys(plans)
    names = [", ".join(_name_values(plan, keys)) for plan in plans]
    if all(names) and len(set(names)) == len(names):
        return names
    return [f"plan {number}" for number in range(1, len(plans) + 1)]


def _list_option_keys(plan: Plan) -> list[str]:
    """Return the keys that say what a plan's workers exchange and when, but not over what."""
    names = (name for name in plan.synchronization.spec.keys if name not in HARDWARE_KEYS)
    return [f"synchronization.{name}" for name in names]


def _name_values(plan: Plan, keys: Sequence[str]) -> list[str]:
    """Name the first few of those keys that a plan states. Lists would be too long."""
    tables = plan.model_dump(mode="json", by_alias=True, exclude_unset=True)
    values = dict(iter_dotted_values(tables))
    plain = [key for key in keys if isinstance(values.get(key), str | int | float)]
    return [_name_setting(key, values[key]) for key in plain[:_MAX_NAMED_KEYS]]


def _name_setting(key: str, value: object) -> str:
    """Name a key's value. A file loses its folder, since pages show such names to other people."""
    if isinstance(value, str) and Path(value).is_absolute():
        value = Path(value).name
    return name_value(key, shorten_value(value, key))
