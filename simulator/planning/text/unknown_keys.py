"""Explain an unknown plan key: a typo, a key of another table, or another tool's name."""

from __future__ import annotations

from rehearsal.parsing.name_matching import correct_typo, format_choices
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.key_aliases import ALIASES, canonical_key, key_and_aliases
from rehearsal.simulator.planning.sections.section_registry import (
    ARRAY_TABLES,
    SECTIONS,
    plan_keys,
    strip_array_indices,
    table_keys,
)
from rehearsal.simulator.planning.text.synonyms import advice_for_option, key_for_synonym
from rehearsal.simulator.planning.text.toml_positions import split_key

_MIN_NAME_LENGTH = 4  # shorter names resemble too many keys


def join_key(*parts: str | int) -> str:
    """Join path parts into a dotted key, with indices in brackets."""
    key = ""
    for part in parts:
        if isinstance(part, int):
            key += f"[{part}]"
        elif part:
            bare = part.replace("-", "").replace("_", "")
            name = part if bare.isascii() and bare.isalnum() else format_value(part)
            key += f".{name}" if key else name
    return key


def unknown_key_issue(table: str, name: str) -> PlanIssue:
    """Build the error, with a suggestion, for a key that a plan section does not have."""
    allowed_keys = table_keys(table)
    problem = f"unknown key {format_value(name)}"
    key = join_key(*split_key(table), name)
    if (canonical := canonical_key(key)) != key:
        problem = f"is an alias of {canonical}, which is already set"
        return PlanIssue(key, problem, "remove one of them")
    if hint := advice_for_option(table, name):
        return PlanIssue(key, problem, hint)
    intended_key = guess_intended_key(table, name)
    intended_section, _, intended_name = (intended_key or "").rpartition(".")
    if intended_key is None or intended_section == strip_array_indices(table):
        hint = format_choices(name, allowed_keys, suggestion=intended_name, matcher=lambda *_: None)
        return PlanIssue(key, problem, hint)
    if intended_key in SECTIONS:
        return PlanIssue(key, problem, f"did you mean [{intended_key}]?")
    if name in (intended_name, *ALIASES.get(intended_key, ())):
        header = (
            f"[[{intended_section}]]"
            if intended_section in ARRAY_TABLES
            else f"[{intended_section}]"
        )
        return PlanIssue(key, problem, f"it belongs in {header}")
    return PlanIssue(key, problem, f"did you mean {intended_key}?")


def unknown_dotted_key_issue(key: str) -> PlanIssue:
    """Build the error, with a suggestion, for an unknown dotted plan key."""
    if key in SECTIONS:
        examples = ", ".join(f"{key}.{name}" for name in table_keys(key)[:2])
        return PlanIssue(key, "is a table, not a key", f"use one of its keys: {examples}, ...")
    section_name, _, name = key.rpartition(".")
    if section_name in ARRAY_TABLES and name in table_keys(section_name):
        problem = "needs the index of a table, from 0"
        return PlanIssue(key, problem, f"write {section_name}[0].{name} for the first")
    valid_section = section_name if strip_array_indices(section_name) in SECTIONS else ""
    if valid_section.endswith("]"):
        return unknown_key_issue(valid_section, name)
    hint = "`simulate schema --markdown` lists all keys"
    if advice := advice_for_option(section_name, name):
        hint = advice
    elif intended_key := guess_intended_key(valid_section, name):
        hint = f"did you mean {intended_key}?"
    return PlanIssue(key, f"unknown key {format_value(key)}", hint)


def guess_intended_key(table: str, name: str) -> str | None:
    """Return the dotted plan key that an unknown name in a section probably means.

    It tries, in order: other libraries' option names, the same name in another section, and similar
    spellings, starting with this section's keys.
    """
    if key := key_for_synonym(name):
        return key
    if len(name) > 1:
        for other_section in SECTIONS:
            if name in table_keys(other_section):
                return f"{other_section}.{name}"
    table = strip_array_indices(table)
    section_key_paths = [f"{table}.{key}" if table else key for key in table_keys(table)]
    key_by_name = {
        spelling.rpartition(".")[2]: spelling
        for key in section_key_paths
        for spelling in key_and_aliases(key)
    }
    if closest := correct_typo(name, key_by_name):
        return key_by_name[closest]
    if len(name) < _MIN_NAME_LENGTH or not name.isidentifier():
        return None
    # Reversed, so that the first key overwrites later ones with the same name.
    key_by_last_part = {key.rpartition(".")[2]: key for key in reversed(plan_keys())}
    closest = correct_typo(name, key_by_last_part)
    return key_by_last_part[closest] if closest else None


def intended_key_at(table: str, loc: tuple[int | str, ...]) -> str | None:
    """Guess the plan key meant by the unknown key at pydantic error location `loc`."""
    parent_path = join_key(*table.split("."), *loc[:-1])
    intended_key = canonical_key(guess_intended_key(parent_path, str(loc[-1])) or "")
    table, _, name = intended_key.rpartition(".")
    return f"{parent_path}.{name}" if table == strip_array_indices(parent_path) else intended_key
