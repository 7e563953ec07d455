"""Parse and apply overrides of plan values, such as those of `--set KEY=VALUE`."""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeAlias

from rehearsal.parsing.toml_section import Section, format_value
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import WrittenKey, display_key, resolve_value
from rehearsal.simulator.planning.parallelism_kinds import (
    KIND_KEY,
    find_kind,
    is_kind,
    replace_layout,
    unknown_kind_issue,
)
from rehearsal.simulator.planning.sections.scheme_function_keys import bind_functions
from rehearsal.simulator.planning.sections.section_registry import ARRAY_TABLES
from rehearsal.simulator.planning.sections.short_keys import (
    ARGUMENTS_KEY,
    GPUS_NAME,
    IndexedKey,
    expand_key,
    expand_value_key,
    parse_indexed_key,
)
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.size_overrides import follow_size_overrides
from rehearsal.simulator.planning.text.toml_writer import to_written_tables, toml_value

Overrides: TypeAlias = Mapping[str, Any] | Iterable[str]
"""Values by key, or `KEY=VALUE` strings as for `--set`."""


class Override(NamedTuple):
    """A value that replaces one key of the plan file; None removes the key.

    Fields:
        key: The canonical dotted key, such as `parallelism.tensor`.
        origin: The request as shown in errors, such as `--set parallelism.tensor=4`.
        raw_key: The key as the user wrote it, which may be short or an alias.
        is_resolved: Whether `key` already accounts for the arguments of a scheme function.
        note: What an error about this override adds to its hint.
    """

    key: str
    value: Any
    origin: str
    raw_key: str
    is_resolved: bool = False
    note: str = ""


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
    return _make_override(key.strip(), parse_value(value), origin)


def format_set_options(values: Mapping[str, Any]) -> str:
    """Format values by dotted key as options of a shell command.

    >>> format_set_options({"cluster.device": "h100", "model.lora_rank": 8, "run.price": None})
    '--set cluster.device=h100 --set model.lora_rank=8 --set run.price='
    """
    by_name = {display_key(key): value for key, value in values.items()}
    return " ".join(f"--set {word}" for word in format_assignments(by_name))


def format_assignments(values: Mapping[str, Any]) -> Iterator[str]:
    """Yield each `KEY=VALUE` as one word of a shell, which `parse_override` reads back."""
    for key, value in values.items():
        plain = "" if value is None else str(value)
        yield shlex.quote(f"{key}={plain if parse_value(plain) == value else toml_value(value)}")


def overrides_from_mapping(values: Mapping[str, Any]) -> list[Override]:
    """Convert a `{dotted key: value}` mapping to a list of plan overrides."""
    return [
        _make_resolved_override(key, value)
        if isinstance(key, WrittenKey)
        else _make_override(str(key), value)
        for key, value in to_builtin_types(values).items()
    ]


def to_overrides(overrides: Overrides | None) -> list[Override]:
    """Convert the `overrides` argument of a public function to a list."""
    if isinstance(overrides, Mapping):
        return overrides_from_mapping(overrides)
    texts = [overrides] if isinstance(overrides, str) else overrides or ()
    return [parse_override(text) for text in texts]


def to_assignments(overrides: Overrides | None) -> list[str]:
    """Return overrides as `KEY=VALUE` strings."""
    if not isinstance(overrides, Mapping):
        return [overrides] if isinstance(overrides, str) else list(overrides or ())
    return [
        f"{key}={'' if value is None else toml_value(to_written_tables(value))}"
        for key, value, *_ in to_overrides(overrides)
    ]


def _make_override(raw_key: str, value: Any, origin: str = "") -> Override:
    expand = expand_value_key if isinstance(value, str) else expand_key
    key = expand(raw_key)
    (value,) = bind_functions(key, [value])
    return Override(key, value, origin or f"override {raw_key}={format_value(value)}", raw_key)


def _make_resolved_override(key: WrittenKey, value: Any) -> Override:
    # Another plan of the sweep may not know an argument by its bare name.
    raw_key = str(key) if key.startswith(ARGUMENTS_KEY) else key.spelling
    override = _make_override(raw_key, value)
    if raw_key == GPUS_NAME:  # only the plan says which key that is
        override = override._replace(key=str(key))
    return override._replace(is_resolved=True)


def apply_overrides(
    mapping: Mapping[str, Any], overrides: Sequence[Override]
) -> tuple[dict[str, Any], list[PlanIssue]]:
    """Return a copy of a plan's sections with the overrides applied, and any errors.

    Args:
        mapping: Tables whose aliases are resolved.
    """
    content = dict(mapping)
    original_cluster = content.get("cluster")
    issues: list[PlanIssue] = []
    first_by_key: dict[str, Override] = {}
    if any(is_kind(override.key, override.value) for override in overrides):
        overrides = sorted(overrides, key=_rank_around_kind)
    for override in overrides:
        first_override = first_by_key.setdefault(override.key, override)
        if first_override.raw_key != override.raw_key:
            problem = f"sets the same key as {first_override.origin}"
            hint = "remove one of them"
            issues.append(PlanIssue(override.raw_key, problem, hint, override=override.origin))
        if is_kind(override.key, override.value):
            if kind := find_kind(override.value):
                content[KIND_KEY] = replace_layout(content, kind)
            else:
                issues.append(replace(unknown_kind_issue(override.value), override=override.origin))
            continue
        value = resolve_value(override.key, override.value)
        indexed = parse_indexed_key(override.key) if "[" in override.key else None
        *section_path, name = (indexed.array if indexed else override.key).split(".")
        section = content
        for depth, part in enumerate(section_path, start=1):
            subsection = section.get(part, {})
            if not isinstance(subsection, Mapping):
                path = ".".join(section_path[:depth])
                issues.append(_not_a_table_issue(path, override))
                break
            # Copy each table on the path, so that the caller's mapping is not modified.
            section[part] = dict(subsection)
            section = section[part]
        else:
            if indexed:
                issues += _override_in_array(section, indexed, override._replace(value=value))
            elif value is None:
                section.pop(name, None)
            else:
                section[name] = value
    follow_size_overrides(original_cluster, content.get("cluster"), first_by_key)
    return content, issues


def _not_a_table_issue(path: str, override: Override) -> PlanIssue:
    problem = f"'{path}' holds a value, not a table"
    hint = ""
    if path in ARRAY_TABLES:
        problem = "needs the index of a table, from 0"
        hint = f"write {path}[0]{override.key.removeprefix(path)} for the first"
    return PlanIssue(override.key, problem, hint, override=override.origin)


def _override_in_array(
    section: dict[str, Any], key: IndexedKey, override: Override
) -> list[PlanIssue]:
    """Change one table of an array in `section`, or return why that is not possible."""
    name = key.array.rpartition(".")[2]
    written = section.get(name, ())
    if not isinstance(written, list | tuple):
        return []  # validation reports it
    tables = list(written)
    if not 0 <= key.position < len(tables):
        return [_index_issue(key, len(tables), override)]
    table = tables[key.position]
    if isinstance(table, Section):
        table = table.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    if not key.name and override.value is None:
        del tables[key.position]
    elif not key.name:
        tables[key.position] = override.value
    elif isinstance(table, Mapping):
        table = {**table, key.name: override.value}
        if override.value is None:
            del table[key.name]
        tables[key.position] = table
    section[name] = tables
    return []


def _index_issue(key: IndexedKey, num_tables: int, override: Override) -> PlanIssue:
    if num_tables == 0:
        count = f"no [[{key.array}]] table"
        hint = f"add one to the plan, or set the whole array: {key.array}=[{{...}}]"
    elif num_tables == 1:
        count = f"1 [[{key.array}]] table"
        hint = "its index is 0"
    else:
        count = f"{num_tables} [[{key.array}]] tables"
        hint = f"use an index from 0 to {num_tables - 1}"
    problem = f"index {key.position} is out of range: the plan has {count}"
    return PlanIssue(override.key, problem, hint, override=override.origin)


def nest_overrides(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return values by dotted key as the nested tables of a plan that has nothing else.

    Each key with an index adds a table to its array, whatever the index.

    >>> nest_overrides({"cluster.nodes": 2, "cluster.stragglers[3].device": "a100"})
    {'cluster': {'nodes': 2, 'stragglers': [{'device': 'a100'}]}}
    """
    plain: dict[str, Any] = {}
    for key, value in values.items():
        indexed = parse_indexed_key(key) if "[" in key else None
        if indexed is None:
            plain[key] = value
            continue
        table = {indexed.name: value} if indexed.name else value
        earlier = plain.get(indexed.array)
        plain[indexed.array] = [*earlier, table] if isinstance(earlier, list | tuple) else [table]
    tables, _ = apply_overrides({}, overrides_from_mapping(plain))
    return tables


def _rank_around_kind(override: Override) -> int:
    """Apply a kind of parallelism after the model that it reads, and before keys that refine it."""
    if override.key == KIND_KEY:
        return 1
    return 2 if override.key.startswith(f"{KIND_KEY}.") else 0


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
    """Return whether one dotted key lies inside the section or array that the other names."""
    if key.startswith((f"{other_key}.", f"{other_key}[")):
        return True
    return other_key.startswith((f"{key}.", f"{key}["))
