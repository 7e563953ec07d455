"""Overrides of plan values: `--set`, dotted keys in Python, and score rows."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.tables.aliases import canonical_key, canonical_tables
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.planning.text.python_values import to_builtin_types


class Override(NamedTuple):
    """A value that replaces the one in the file; None removes the key.

    Fields:
        key: The canonical dotted key, such as `parallelism.tensor`.
        origin: The request as shown in errors, such as `--set parallelism.tensor=4`.
        raw_key: The key as the user wrote it, which may be an alias.
    """

    key: str
    value: Any
    origin: str
    raw_key: str


def parse_value(text: str) -> Any:
    """Parse `text` as a TOML value, or return it unchanged if it is not one.

    >>> [parse_value(t) for t in ("4", "true", "25 MB", "fp16", "")]
    [4, True, '25 MB', 'fp16', None]
    """
    if not text.strip():
        return None
    try:
        parsed = tomllib.loads(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    # Text with a line break could define further keys; it is then taken as a string.
    return parsed["value"] if parsed.keys() == {"value"} else text


def parse_override(text: str, option: str = "--set") -> Override:
    """Parse the argument of `--set KEY=VALUE`."""
    key, equals, value = text.partition("=")
    origin = f"{option} {text}"
    if not equals or not key.strip():
        hint = f"for example, {option} parallelism.tensor=4"
        issue = PlanIssue("", "is not of the form KEY=VALUE", hint, override=origin)
        raise PlanError([issue], "the command line")
    key = key.strip()
    return Override(canonical_key(key), parse_value(value), origin, key)


def overrides_from_mapping(values: Mapping[str, Any]) -> list[Override]:
    """Build overrides from values by dotted key, given in Python or a score file."""
    pairs = to_builtin_types(values).items()
    return [Override(canonical_key(k), v, f"override {k}={format_value(v)}", k) for k, v in pairs]


def apply_overrides(
    mapping: Mapping[str, Any], overrides: Sequence[Override]
) -> tuple[dict[str, Any], list[PlanIssue]]:
    """Return a copy of `mapping` with the overrides applied, and their issues.

    Aliases are resolved, so an override replaces a key under any of its names.
    """
    content = canonical_tables(mapping)
    issues: list[PlanIssue] = []
    first_by_key: dict[str, Override] = {}
    for override in overrides:
        earlier = first_by_key.setdefault(override.key, override)
        if earlier.raw_key != override.raw_key:
            problem = f"sets the same key as {earlier.origin}"
            hint = "remove one of them"
            issues.append(PlanIssue(override.raw_key, problem, hint, override=override.origin))
        *tables, name = override.key.split(".")
        table = content
        for depth, part in enumerate(tables, start=1):
            subtable = table.get(part, {})
            if not isinstance(subtable, Mapping):
                path = ".".join(tables[:depth])
                problem = f"'{path}' holds a value, not a table"
                issues.append(PlanIssue(override.key, problem, override=override.origin))
                break
            # Copy each table on the path, so that the caller's mapping is not modified.
            table[part] = dict(subtable)
            table = table[part]
        else:
            if override.value is None:
                table.pop(name, None)
            else:
                table[name] = override.value
    # Resolve aliases again: an override's value may be a table or a boolean.
    return canonical_tables(content), issues


def attribute_to_overrides(
    overrides: Sequence[Override], issues: Sequence[PlanIssue]
) -> list[PlanIssue]:
    """Tag each issue with the override that caused it, if any."""
    attributed = []
    for issue in issues:
        keys = (issue.key, *issue.related_keys)
        exact_matches = [override for key in keys for override in overrides if override.key == key]
        related = [override for override in overrides if _is_nested_key(issue.key, override.key)]
        origins = (override.origin for override in (*exact_matches, *related))
        attributed.append(replace(issue, override=issue.override or next(origins, "")))
    return attributed


def _is_nested_key(key: str, other_key: str) -> bool:
    """Return whether one of two keys is a table or array that contains the other."""
    return key.startswith((f"{other_key}.", f"{other_key}[")) or other_key.startswith(f"{key}.")
