"""Parse a plan and its overrides into validated sections, or errors with line numbers."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any, NamedTuple

from pydantic import ValidationError

from rehearsal.models import catalogue as model_catalogue
from rehearsal.parsing.integer_parsing import coerce_integer
from rehearsal.parsing.name_matching import match_name
from rehearsal.parsing.printable_text import replace_unprintable
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import canonical_key, key_and_aliases
from rehearsal.simulator.planning.import_guesses import update_guesses
from rehearsal.simulator.planning.sections.section_registry import SECTIONS, TEXT_KEYS, table_keys
from rehearsal.simulator.planning.text.file_reader import (
    detect_other_file_type,
    detect_torchtitan_config,
    read_text,
)
from rehearsal.simulator.planning.text.overrides import (
    Override,
    apply_overrides,
    attribute_to_overrides,
)
from rehearsal.simulator.planning.text.synonyms import value_for_synonym
from rehearsal.simulator.planning.text.toml_positions import (
    KeyPath,
    Position,
    build_key_locator,
    explain_syntax_error,
    split_key,
)
from rehearsal.simulator.planning.text.unknown_keys import (
    guess_intended_key,
    join_key,
    unknown_key_issue,
)
from rehearsal.simulator.planning.text.validation_messages import (
    allowed_values,
    issues_from_validation_error,
    missing_key_issue,
    not_a_table_issue,
)

_TOP_LEVEL_KEYS = frozenset(table_keys(""))

_KEYS_WITH_EXACT_SYNONYMS = frozenset({"precision", "gradient_precision", "optimizer"})

_MAX_MODEL_NUMBER = 100_000  # of a GPU
_MAX_KEYS = 250  # keys per table, and tables per file; real plans use a fifth
_MAX_KEY_PARTS = 32  # per dotted key or table header
# Possessive, since backtracking into a long run of blanks takes quadratic time.
_TOO_DEEP_KEY = re.compile(rf"\s*+\[*+(?:[^=\"'#.,]+\.){{{_MAX_KEY_PARTS}}}")
_TABLE_HEADER = re.compile(r"\s*(\[?)\[[\w\s.-]+\]")
_KEY_ASSIGNMENT = re.compile(r"\s*[\w.\"'-]+\s*=")


def check_plan_size(text: str) -> PlanIssue | None:
    """Return an issue if the text has too many keys or tables, before it is parsed."""
    num_keys = num_tables = 0
    for line_number, line in enumerate(text.split("\n"), start=1):
        if header := _TABLE_HEADER.match(line):
            num_keys = 0
            if not header[1]:  # the entries of an array of tables do not count
                num_tables += 1
        elif _KEY_ASSIGNMENT.match(line):
            num_keys += 1
        if num_keys > _MAX_KEYS:
            return _size_limit_issue(f"a table has more than {_MAX_KEYS} keys", line_number)
        if num_tables > _MAX_KEYS:
            return _size_limit_issue(f"the file has more than {_MAX_KEYS} tables", line_number)
        if _TOO_DEEP_KEY.match(line):
            problem = f"a dotted key or table header has more than {_MAX_KEY_PARTS} parts"
            return _size_limit_issue(problem, line_number)
    return None


def _size_limit_issue(problem: str, line: int) -> PlanIssue:
    return PlanIssue("file", problem, "that is beyond the limit for a plan", line, 1)


def normalize_values(
    table: str, values: Mapping[str, Any], error: ValidationError
) -> dict[str, Any]:
    """Correct the rejected values of a plan section whose intended meaning is unambiguous.

    This covers integers in another notation, wrong capitalization, and synonyms such as "bfloat16"
    for "bf16".
    """
    normalized = deepcopy(dict(values))
    for detail in error.errors(include_url=False, include_context=False):
        value = detail["input"]
        location = detail["loc"]
        if detail["type"] == "int_type":
            _set_nested(normalized, location, coerce_integer(value))
        elif location[-1:] == ("device",) and type(value) is int and 0 < value < _MAX_MODEL_NUMBER:
            _set_nested(normalized, location, str(value))  # such as --set cluster.gpu=4090
        elif detail["type"] == "literal_error" and isinstance(value, str):
            key = join_key(*table.split("."), *location)
            _set_nested(normalized, location, _normalize_choice(key, value))
    return normalized


def strip_control_characters(text: str) -> str:
    r"""Remove the characters that would control a terminal or break a plot.

    >>> strip_control_characters("a\x1b[31m b")
    'a[31m b'
    """
    return replace_unprintable(text.replace("\r\n", "\n"), "", keep="\n\t")


def normalize_model_name(name: str) -> str:
    """Return the catalogue's spelling of a model name, or the name unchanged."""
    if model_catalogue.is_builtin_model(name):
        return name
    return match_name(name, model_catalogue.model_names()) or name


def _normalize_choice(key: str, value: str) -> str:
    """Return the allowed value that `value` stands for, or `value` unchanged."""
    allowed = allowed_values(key)
    name = key.rpartition(".")[2]
    if (match := match_name(value, allowed)) is not None:
        return match
    synonym = value_for_synonym(name, value) if name in _KEYS_WITH_EXACT_SYNONYMS else None
    return synonym if synonym in allowed else value


def _set_nested(values: Any, location: Sequence[int | str], value: object) -> None:
    """Replace a value in nested tables and arrays."""
    *parents, last = location
    for part in parents:
        values = values[part]
    if isinstance(values, tuple):
        return  # tuples come from Python callers and are not normalized
    values[last] = value


class PlanKind(NamedTuple):
    """The sections that a plan type (training, collective, search) requires and forbids.

    Fields:
        mixed_tables_hint: Shown if a forbidden table appears with the required ones.
        wrong_kind_hint: Shown if the file is entirely another kind of plan.
        check_sections: Returns the issues between sections; any of them may be missing.
    """

    required_tables: tuple[str, ...]
    forbidden_tables: tuple[str, ...]
    mixed_tables_hint: str
    wrong_kind_hint: str
    check_sections: Callable[[Mapping[str, Any]], list[PlanIssue]]


TRAINING_TABLES = (
    *("model", "batch", "parallelism", "training", "synchronization"),
    *("rollout", "stage_times", "device_step", "run", "expect", "imported"),
)


def load_toml(path: str | os.PathLike[str]) -> tuple[str, dict[str, Any]]:
    """Return the text of a plan file and its parsed content."""
    text = read_text(path)
    if size_issue := check_plan_size(text):
        raise PlanError([size_issue], os.fspath(path))
    try:
        mapping = tomllib.loads(text)
    except RecursionError:
        issue = PlanIssue("syntax", "arrays or tables are nested too deeply")
        raise PlanError([issue], os.fspath(path)) from None
    except ValueError as error:
        syntax_issue = detect_other_file_type(text) or explain_syntax_error(text, str(error))
        raise PlanError([syntax_issue], os.fspath(path)) from None
    # A script or log that consists of `#` lines parses as empty TOML.
    if (
        file_type_issue := detect_torchtitan_config(mapping)
        if mapping
        else detect_other_file_type(text)
    ):
        raise PlanError([file_type_issue], os.fspath(path))
    return text, mapping


def parse_sections(
    mapping: Mapping[str, Any], overrides: Sequence[Override], kind: PlanKind
) -> dict[str, Any]:
    """Validate each section on its own and return the arguments of a `Plan`.

    Raises:
        PlanError: With the issues within sections, and those between the valid ones.
    """
    content, issues = apply_overrides(mapping, overrides)
    sections: dict[str, Any] = {}
    # An invalid `[imported]` is reported below, with all other errors.
    if "imported" in content and not _parse_section("imported", content["imported"], sections):
        overridden_keys = {override.key for override in overrides}
        content = update_guesses(sections.pop("imported"), content, overridden_keys)
    for name, value in content.items():
        if name in TEXT_KEYS:
            sections[name] = strip_control_characters(value) if isinstance(value, str) else value
            if not isinstance(value, str):
                problem = f"expected a string, got {format_value(value)}"
                issues.append(PlanIssue(name, problem, "put it in quotes"))
        elif name in kind.forbidden_tables:
            identifying_sections = set(kind.required_tables) - {"cluster"}
            hint = (
                kind.mixed_tables_hint
                if identifying_sections & content.keys()
                else kind.wrong_kind_hint
            )
            issues.append(PlanIssue(name, "this table belongs to a different kind of plan", hint))
        elif name in _TOP_LEVEL_KEYS:
            issues += _parse_section(name, value, sections)
        else:
            issues.append(unknown_key_issue("", str(name)))
    # A misspelled table is reported as unknown, and must not be reported as missing too.
    intended_sections = {_guess_section_name(str(name)) for name in content}
    if not intended_sections & set(kind.forbidden_tables):
        issues += [
            missing_key_issue(name)
            for name in kind.required_tables
            if name not in intended_sections
        ]
    if issues:
        # Report cross-key issues too, so that one run shows every error.
        issues += kind.check_sections(sections)
        raise PlanError(attribute_to_overrides(overrides, issues))
    return sections


def _guess_section_name(name: str) -> str:
    """Return the plan section that a top-level name stands for, allowing for typos."""
    return name if name in _TOP_LEVEL_KEYS else (guess_intended_key("", name) or name)


def _parse_section(name: str, value: Any, sections: dict[str, Any]) -> list[PlanIssue]:
    if isinstance(value, SECTIONS[name]):
        sections[name] = value
        return []
    if not isinstance(value, Mapping):
        return [not_a_table_issue(name, value)]
    values = dict(value)
    if name == "model" and isinstance(values.get("name"), str):
        values["name"] = normalize_model_name(values["name"])
    section_class = SECTIONS[name]
    try:
        sections[name] = section_class.model_validate(values)
    # Spellings are normalized only after a failure, which keeps valid plans fast.
    except ValidationError as error:
        try:
            sections[name] = section_class.model_validate(normalize_values(name, values, error))
        except ValidationError as remaining_error:
            return list(issues_from_validation_error(name, remaining_error))
    return []


def locate_issues(issues: Sequence[PlanIssue], text: str) -> list[PlanIssue]:
    """Add the line and column to each issue, and sort the issues in file order."""
    locate = build_key_locator(text)
    located_issues = []
    for issue in issues:
        keys = [name for key in (issue.key, *issue.related_keys) for name in key_and_aliases(key)]
        positions = [locate(split_key(key)) for key in keys]
        found = (position for position, is_present in positions if is_present)
        line, column = next(found, positions[0][0])
        problem = issue.problem + _describe_duplicate_alias(issue.key, locate)
        located_issues.append(replace(issue, problem=problem, line=line, column=column))
    # Issues of overrides have no real position in the file, so they come last.
    return sorted(
        located_issues, key=lambda issue: (bool(issue.override), issue.line or 0, issue.column or 0)
    )


def _describe_duplicate_alias(
    alias: str, locate: Callable[[KeyPath], tuple[Position, bool]]
) -> str:
    """Return a note with the line that sets the same key under another name, or ""."""
    key = canonical_key(alias)
    if key == alias:
        return ""
    for spelling in key_and_aliases(key):
        (line, _), is_present = locate(split_key(spelling))
        if is_present and spelling != alias:
            return f" ({format_value(spelling.rpartition('.')[2])} on line {line})"
    return ""
