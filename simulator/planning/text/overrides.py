"""Overrides of plan values: `--set`, dotted keys in Python, and score rows."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.simulator.planning.tables.aliases import canonical_key, canonical_tables
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.planning.text.python_values import builtin


class Override(NamedTuple):
    """A value that replaces one of the file; None takes the key out.

    Fields:
        key: canonical dotted path, such as `parallelism.tensor`.
        value: as TOML would give it.
        given: how it was asked for, such as `--set parallelism.tensor=4`.
        written: the key as the user wrote it, which may be an alias.
    """

    key: str
    value: Any
    given: str
    written: str


def parse_value(text: str) -> Any:
    """Value of `text` in TOML; the text itself where it is none.

    >>> [parse_value(t) for t in ("4", "true", "25 MB", "fp16", "")]
    [4, True, '25 MB', 'fp16', None]
    """
    if not text.strip():
        return None
    try:
        parsed = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return parsed["value"] if parsed.keys() == {"value"} else text


def parse_override(text: str, option: str = "--set") -> Override:
    """Override that `--set KEY=VALUE` asks for."""
    key, equals, value = text.partition("=")
    given = f"{option} {text}"
    if not equals or not key.strip():
        remedy = f"for example, {option} parallelism.tensor=4"
        fault = Fault("", "is not of the form KEY=VALUE", remedy, given=given)
        raise PlanError([fault], "the command line")
    key = key.strip()
    return Override(canonical_key(key), parse_value(value), given, key)


def overrides_from(values: Mapping[str, Any]) -> list[Override]:
    """Overrides given as dotted keys in Python or in a score file."""
    pairs = builtin(values).items()
    return [Override(canonical_key(k), v, f"override {k}={shown(v)}", k) for k, v in pairs]


def overridden(
    mapping: Mapping[str, Any], overrides: Sequence[Override]
) -> tuple[dict[str, Any], list[Fault]]:
    """A copy of `mapping` with the overrides in it, and their faults.

    Aliases are resolved, so an override replaces a key under any of its names.
    """
    content = canonical_tables(mapping)
    faults: list[Fault] = []
    first: dict[str, Override] = {}
    for override in overrides:
        earlier = first.setdefault(override.key, override)
        if earlier.written != override.written:
            problem = f"sets the same key as {earlier.given}"
            faults.append(
                Fault(override.written, problem, "remove one of them", given=override.given)
            )
        *tables, name = override.key.split(".")
        table = content
        for depth, part in enumerate(tables, start=1):
            inner = table.get(part, {})
            if not isinstance(inner, Mapping):
                path = ".".join(tables[:depth])
                problem = f"'{path}' holds a value, not a table"
                faults.append(Fault(override.key, problem, given=override.given))
                break
            table[part] = dict(inner)
            table = table[part]
        else:
            if override.value is None:
                table.pop(name, None)
            else:
                table[name] = override.value
    return canonical_tables(content), faults


def given_by(overrides: Sequence[Override], faults: Sequence[Fault]) -> list[Fault]:
    """Faults, each with the override that brought it, if one did."""
    marked = []
    for fault in faults:
        keys = (fault.key, *fault.involves)
        exact = [o for key in keys for o in overrides if o.key == key]
        related = [o for o in overrides if _is_within(fault.key, o.key)]
        found = fault.given or next((o.given for o in (*exact, *related)), "")
        marked.append(replace(fault, given=found))
    return marked


def _is_within(one: str, other: str) -> bool:
    """Whether one of two keys is a table, or an array, around the other."""
    return one.startswith((f"{other}.", f"{other}[")) or other.startswith(f"{one}.")
