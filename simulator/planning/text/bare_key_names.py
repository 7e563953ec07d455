"""Bare names whose key depends on the plan: a scheme function's arguments, and `gpus`.

A bare name such as `beta` stands for `arguments.beta` unless it is a key that the plan can have
with its scheme or, in a sweep, with one of its schemes. Such a key keeps its meaning, and a warning
names the argument.

`gpus` stands for `rollout.gpus` in an RL plan, and for `cluster.gpus` in any other.
"""

from __future__ import annotations

import warnings
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.parsing.name_matching import correct_typo
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import WrittenKey, canonical_key
from rehearsal.simulator.planning.sections.scheme_function_keys import bind_functions
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.planning.sections.short_keys import (
    ARGUMENTS_KEY,
    GPUS_NAME,
    expand_key,
    expand_value_key,
    is_plan_key,
)
from rehearsal.simulator.planning.sections.synchronization_schemes import (
    FUNCTION_KEYS,
    SCHEME_KEYS,
    SCHEME_SPECS,
    schemes_accepting,
)
from rehearsal.simulator.planning.text.overrides import Override
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction

_TABLE = "synchronization"
_SCHEME_KEY = "synchronization.scheme"
_GENERATORS_KEY = "rollout.gpus"
_NON_TRAINING_TABLES = ("collective", "similarity_search")


def _resolve_name(name: str, key: str, schemes: Sequence[object]) -> tuple[str, str]:
    """Return the dotted key that `name` stands for, and a note if that hides an argument.

    Args:
        name: The key as the user wrote it.
        key: What it stands for without a function.
        schemes: The schemes to which it applies.

    Raises:
        PlanError: `name` is a misspelled argument.
    """
    functions = [scheme for scheme in schemes if isinstance(scheme, SchemeFunction)]
    owners = {argument: function for function in functions for argument in function.parameters}
    if not owners or "." in name:
        return key, ""
    # Keywords lose their last underscore, as in `global_`, so `lambda_` arrives as `lambda`.
    argument = name if name in owners else f"{name}_"
    if argument not in owners:
        if not _is_known(key) and (closest := correct_typo(name, owners)):
            hint = f"did you mean arguments.{closest} of {owners[closest]}?"
            raise PlanError([PlanIssue(name, f"unknown key '{name}'", hint)], "the request")
        return key, ""
    argument_key = expand_key(f"{ARGUMENTS_KEY}.{argument}")
    if argument_key == key or not _can_have(key, schemes):
        return argument_key, ""
    remedy = f"write arguments.{argument} for the argument of {owners[argument]}"
    return key, f"{name} means the plan's {key}; {remedy}"


def resolve_key(name: str, schemes: Sequence[object], key: str = "") -> WrittenKey:
    """Return the key of a name, and warn if it hides an argument; see `_resolve_name`."""
    if isinstance(name, WrittenKey):
        return name
    key, note = _resolve_name(name, key or expand_value_key(name), schemes)
    if note:
        warnings.warn(note, stacklevel=1)
    return WrittenKey(key, name)


def resolve_overrides(overrides: list[Override], tables: Mapping[str, Any]) -> list[Override]:
    """Return the overrides of a plan's tables, with the dotted key of each argument."""
    # Every change of every plan passes here, so those without a function leave early.
    has_bare_name = False
    changes_scheme = False
    for override in overrides:
        if not override.is_resolved and "." not in override.raw_key:
            has_bare_name = True
        if override.key in {_TABLE, _SCHEME_KEY}:
            changes_scheme = True
    if not has_bare_name:
        return overrides
    overrides = resolve_gpus(overrides, is_rl=tables.get("rollout") is not None)
    scheme = _read_scheme(tables.get(_TABLE))
    if not changes_scheme and isinstance(scheme, str) and scheme in SCHEME_SPECS:
        return overrides
    return resolve_for_schemes(overrides, [scheme])


def resolve_gpus(overrides: list[Override], *, is_rl: bool) -> list[Override]:
    """Let `gpus` stand for the generators' GPUs if the plan is RL, or its overrides make it so."""
    if all(override.raw_key != GPUS_NAME or override.is_resolved for override in overrides):
        return overrides
    for override in overrides:
        if override.key == "rollout":
            is_rl = override.value is not None
        elif override.key.startswith("rollout."):
            is_rl = True
    key = expand_gpus(GPUS_NAME, is_rl=is_rl)
    return [
        each._replace(key=key) if each.raw_key == GPUS_NAME and not each.is_resolved else each
        for each in overrides
    ]


def expand_gpus(name: str, *, is_rl: bool) -> str:
    """Return the dotted key of any short key, given whether the plan has `[rollout]`.

    >>> expand_gpus("gpus", is_rl=False), expand_gpus("gpus", is_rl=True)
    ('cluster.gpus', 'rollout.gpus')
    """
    return _GENERATORS_KEY if is_rl and name == GPUS_NAME else expand_value_key(name)


def resolve_for_schemes(overrides: list[Override], schemes: Sequence[object]) -> list[Override]:
    """Like `resolve_overrides`, for plans that have `schemes` before the overrides."""
    new_schemes = list_changed_schemes({each.key: each.value for each in overrides}, schemes)
    all_schemes = [*bind_functions(_SCHEME_KEY, schemes), *new_schemes]
    if SchemeFunction not in map(type, all_schemes):
        return overrides
    # None may remove a key of the scheme that is being replaced.
    return [
        _resolve_override(override, all_schemes if override.value is None else new_schemes)
        for override in overrides
    ]


def resolve_swept_keys(over: Any, schemes: Sequence[object], *, is_rl: bool = False) -> Any:
    """Return parsed values by key or tuple of keys, with the dotted key of each argument.

    Args:
        schemes: The schemes of the points, unless `over` sweeps them.
        is_rl: Whether any plan of the sweep has `[rollout]`.
    """
    schemes = list_swept_schemes(over) or schemes
    if not isinstance(over, Mapping):
        return over
    names = [name for group in over for name in ([group] if isinstance(group, str) else group)]
    if GPUS_NAME not in names:
        is_rl = False  # no key depends on it
    elif any(expand_value_key(name).startswith("rollout.") for name in names):
        is_rl = True
    if not is_rl and SchemeFunction not in map(type, schemes):
        return over
    resolved = {}
    for group, values in over.items():
        names = [group] if isinstance(group, str) else [*group]
        keys = tuple(resolve_key(name, schemes, expand_gpus(name, is_rl=is_rl)) for name in names)
        new_group = keys[0] if isinstance(group, str) else keys
        if new_group in resolved:
            raise PlanError([PlanIssue(keys[0], "is given twice")], "the request")
        resolved[new_group] = values
    return resolved


def list_swept_schemes(over: Any) -> list[object]:
    """Return the schemes among parsed values by key. The sweep itself reports malformed values."""
    if not isinstance(over, Mapping):
        return []
    for group, values in over.items():
        names = [group] if isinstance(group, str) else group
        for index, name in enumerate(names):
            if name not in {"scheme", _SCHEME_KEY} or not isinstance(values, Collection):
                continue
            if isinstance(group, str):
                return bind_functions(_SCHEME_KEY, values)
            rows = [row for row in values if isinstance(row, Sequence) and len(row) > index]
            return bind_functions(_SCHEME_KEY, [row[index] for row in rows])
    return []


def list_changed_schemes(changes: Mapping[str, Any], schemes: Iterable[object]) -> list[object]:
    """Return the scheme that changes by dotted key select, or else `schemes`."""
    if _SCHEME_KEY in changes:
        schemes = [changes[_SCHEME_KEY]]
    elif _TABLE in changes:
        schemes = [_read_scheme(changes[_TABLE])]
    return bind_functions(_SCHEME_KEY, schemes)


def _resolve_override(override: Override, schemes: Sequence[object]) -> Override:
    is_table = override.key in SECTIONS and isinstance(override.value, Mapping)
    if override.is_resolved or is_table:
        return override
    try:
        key, note = _resolve_name(override.raw_key, override.key, schemes)
    except PlanError as error:
        issues = [replace(issue, override=override.origin) for issue in error.faults]
        raise PlanError(issues, error.source) from None
    if note and override.value is not None:
        warnings.warn(note, stacklevel=1)
    return override._replace(key=key, is_resolved=True, note=note)


def _read_scheme(table: object) -> object:
    if isinstance(table, Mapping):
        return table.get("scheme", "all-reduce")
    return getattr(table, "scheme", "all-reduce")


def _is_known(key: str) -> bool:
    return is_plan_key(canonical_key(key)) or key in SECTIONS


def _can_have(key: str, schemes: Sequence[object]) -> bool:
    """Return whether a training plan can have a key with one of `schemes`."""
    table, _, name = key.partition(".")
    if table == _TABLE and name in SCHEME_KEYS and name not in FUNCTION_KEYS:
        return any(scheme in schemes for scheme in schemes_accepting(name) or ())
    return _is_known(key) and table not in _NON_TRAINING_TABLES
