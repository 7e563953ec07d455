"""Convert pydantic validation errors into a key, a problem and a hint."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import NoneType
from typing import Any, NamedTuple, TypeVar, get_args

from pydantic import ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import Section, format_value

KeyPath = tuple[str | int, ...]
"""The path from the root of a file to a key. Integers index arrays."""

_SectionT = TypeVar("_SectionT", bound=Section)
_MAX_REPORTED_ISSUES = 20  # a kernel table may have thousands
_EXPECTED_TYPES = {
    "bool_type": "true or false",
    "finite_number": "a finite number",
    "model_type": "a table",
    "dict_type": "a table",
    "list_type": "an array",
    "tuple_type": "an array",
}
_CONSTRAINT_MESSAGES = {
    "greater_than": "must be above {gt:.12g}, got {value}",
    "greater_than_equal": "must be at least {ge:.12g}, got {value}",
    "less_than": "must be below {lt:.12g}, got {value}",
    "less_than_equal": "must be at most {le:.12g}, got {value}",
    "string_too_short": "must not be empty",
    "string_too_long": "expected at most {max_length} characters, got {value}",
    "too_short": "expected at least {min_length} entries, got {actual_length}",
    "int_parsing_size": "is too large, got {value}",
    "literal_error": "expected {expected}, got {value}",
}


class KeyIssue(NamedTuple):
    """A problem with one key of a file, and a hint on how to fix it."""

    path: KeyPath
    problem: str
    hint: str = ""

    @property
    def key(self) -> str:
        """The dotted key, such as `kernels.fp32.points.copy[3]`."""
        path_segments = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in self.path)
        return "".join(path_segments).removeprefix(".")

    def text(self) -> str:
        """Format the issue as `key: problem; hint`."""
        text = f"{self.key}: {self.problem}"
        return f"{text}; {self.hint}" if self.hint else text


class InvalidKeysError(ValueError):
    """Raised with all the issues found in a TOML table."""

    def __init__(self, issues: Collection[KeyIssue]) -> None:
        self.issues = tuple(issues)[:_MAX_REPORTED_ISSUES]
        super().__init__("; ".join(issue.text() for issue in self.issues))


class InvalidFileError(ValueError):
    """Raised for a file with invalid keys, with its text so that they can be located."""

    def __init__(self, file: Path, text: str, error: InvalidKeysError) -> None:
        self.file = file
        self.text = text
        self.issues = error.issues
        super().__init__(f"{file.name}: {error}")


def validate_section(
    section: type[_SectionT], table: Mapping[str, Any], *, ignore_unknown: bool = False
) -> _SectionT:
    """Validate parsed TOML against the pydantic model `section`.

    The hint for a missing key is the field's first example, which must be TOML text.

    Raises:
        InvalidKeysError: Any key is invalid.
    """
    try:
        return section.model_validate(table, extra="ignore" if ignore_unknown else None)
    except ValidationError as error:
        details = error.errors(include_url=False)[:_MAX_REPORTED_ISSUES]
        raise InvalidKeysError([_to_key_issue(section, detail) for detail in details]) from None


def iter_unknown_keys(section: type[Section], table: Mapping[str, Any]) -> Iterator[str]:
    """Yield the dotted keys in parsed TOML that the pydantic model does not declare."""
    try:
        section.model_validate(table)
    except ValidationError as error:
        for detail in error.errors(include_url=False):
            if detail["type"] == "extra_forbidden":
                yield KeyIssue(detail["loc"], "").key


def explain_error(detail: ErrorDetails) -> tuple[str, str]:
    """Return a user-facing message and a hint for a pydantic type or constraint error."""
    error_type = detail["type"]
    value = detail["input"]
    context = detail.get("ctx", {})
    match error_type:
        case "value_error":
            return context["error"].problem, context["error"].hint
        case "int_type":
            return f"expected an integer, got {format_value(value)}", _integer_hint(value)
        case "float_type" | "float_parsing":
            return f"expected a number, got {format_value(value)}", _number_hint(value)
        case "string_type":
            return f"expected a string, got {format_value(value)}", "put it in quotes"
    if error_type in _EXPECTED_TYPES:
        return f"expected {_EXPECTED_TYPES[error_type]}, got {format_value(value)}", ""
    template = _CONSTRAINT_MESSAGES.get(error_type, "does not accept {value}")
    return template.format(**context, value=format_value(value)), ""


def _to_key_issue(section: type[Section], detail: ErrorDetails) -> KeyIssue:
    path = detail["loc"]
    if path[-1:] == ("[key]",):  # an invalid key of a dict
        path = path[:-1]
        if detail["type"] != "literal_error":  # there is no list of allowed keys
            return KeyIssue(path, *explain_error(detail))
        allowed = get_args(get_args(_annotation_at_path(section, path[:-1]))[0])
    elif detail["type"] == "extra_forbidden":
        allowed = tuple(_fields_at_path(section, path[:-1]))
    elif detail["type"] == "missing":
        examples = _fields_at_path(section, path[:-1])[str(path[-1])].examples
        hint = f"add {path[-1]} = {examples[0]}" if examples else ""
        return KeyIssue(path, "is missing", hint)
    else:
        return KeyIssue(path, *explain_error(detail))
    name = str(path[-1])
    hint = format_choices(name, allowed, list_all=True)
    return KeyIssue(path, f"unknown key {format_value(name)}", hint)


def _fields_at_path(section: type[Section], path: KeyPath) -> dict[str, FieldInfo]:
    """Return the fields of the table at a key path, by their keys in the file."""
    fields = _annotation_at_path(section, path).model_fields
    return {field.alias or name: field for name, field in fields.items()}


def _annotation_at_path(annotation: Any, path: KeyPath) -> Any:
    """Return the type, a `Section` or a `dict`, that a model declares at a key path."""
    for key in path:
        fields = getattr(annotation, "model_fields", None)
        annotation = fields[key].annotation if fields else get_args(annotation)[-1]
        if NoneType in get_args(annotation):
            annotation = get_args(annotation)[0]
    return annotation


def _integer_hint(value: object) -> str:
    if isinstance(value, str) and value.strip().isdecimal():
        return f"write {value.strip()} without quotes"
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return f"write {int(value)}"
    return "for example, 8"


def _number_hint(value: object) -> str:
    if isinstance(value, str) and re.fullmatch(r"\d{1,9}(\.\d{1,9})?", value):
        return f"write {value} without quotes"
    return "for example, 0.5"
