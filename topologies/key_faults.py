"""Pydantic's validation errors as faults: the key, the problem and what is allowed."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import NoneType
from typing import Any, NamedTuple, TypeVar, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from rehearsal.topologies.section import Section, shown

KeyPath = tuple[str | int, ...]
"""Keys from the top of a file inwards; numbers index arrays."""

_Section = TypeVar("_Section", bound=Section)
_MOST_TOLD = 20  # a table of kernels may have thousands of faults
_TYPES = {
    "bool_type": "true or false",
    "finite_number": "a finite number",
    "model_type": "a table",
    "dict_type": "a table",
    "list_type": "an array",
    "tuple_type": "an array",
}
_LIMITS = {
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


class KeyFault(NamedTuple):
    """What is wrong with one key of a file, and what to write instead."""

    path: KeyPath
    problem: str
    remedy: str = ""

    @property
    def key(self) -> str:
        """Dotted key, such as `kernels.fp32.points.copy[3]`."""
        parts = (f"[{p}]" if isinstance(p, int) else f".{p}" for p in self.path)
        return "".join(parts).removeprefix(".")

    def text(self) -> str:
        """`key: problem; remedy`."""
        return f"{self.key}: {self.problem}" + f"; {self.remedy}" * bool(self.remedy)


class FaultyKeys(ValueError):  # noqa: N818 - says what it carries
    """Tables with faults, and all of them."""

    def __init__(self, faults: Collection[KeyFault]) -> None:
        self.faults = tuple(faults)[:_MOST_TOLD]
        super().__init__("; ".join(fault.text() for fault in self.faults))


class FaultyFile(ValueError):  # noqa: N818 - says what it carries
    """A file with faults, and its text, in which they can be located."""

    def __init__(self, file: Path, text: str, error: FaultyKeys) -> None:
        self.file, self.text, self.faults = file, text, error.faults
        super().__init__(f"{file.name}: {error}")


def validated(
    section: type[_Section], table: Mapping[str, Any], *, ignore_unknown: bool = False
) -> _Section:
    """Validate `table` as a `section`.

    A missing key is explained by its field's first example, which is TOML text.

    Raises:
        FaultyKeys: with the faults of all keys.
    """
    try:
        return section.model_validate(table, extra="ignore" if ignore_unknown else None)
    except ValidationError as error:
        details = error.errors(include_url=False)[:_MOST_TOLD]
        raise FaultyKeys([_fault(section, detail) for detail in details]) from None


def unknown_keys(section: type[Section], table: Mapping[str, Any]) -> Iterator[str]:
    """Dotted keys of `table` that `section` does not declare."""
    try:
        section.model_validate(table)
    except ValidationError as error:
        for detail in error.errors(include_url=False):
            if detail["type"] == "extra_forbidden":
                yield KeyFault(detail["loc"], "").key


def explained(detail: ErrorDetails) -> tuple[str, str]:
    """Problem and remedy of a value of the wrong type, or beyond a limit."""
    kind, value, context = detail["type"], detail["input"], detail.get("ctx", {})
    match kind:
        case "value_error":
            return context["error"].problem, context["error"].remedy
        case "int_type":
            return f"expected an integer, got {shown(value)}", _whole_number(value)
        case "float_type" | "float_parsing":
            return f"expected a number, got {shown(value)}", _number(value)
        case "string_type":
            return f"expected a string, got {shown(value)}", "put it in quotes"
    if kind in _TYPES:
        return f"expected {_TYPES[kind]}, got {shown(value)}", ""
    template = _LIMITS.get(kind, "does not accept {value}")
    return template.format(**context, value=shown(value)), ""


def choices(name: str, known: Collection[str]) -> str:
    """The known name nearest to `name`, if one is near, and all that are allowed."""
    near = difflib.get_close_matches(name.lower(), known, n=1)
    guess = f"did you mean '{near[0]}'? " if near else ""
    return f"{guess}allowed: {', '.join(known)}"


def _fault(section: type[Section], detail: ErrorDetails) -> KeyFault:
    path = detail["loc"]
    if path[-1:] == ("[key]",):  # of a dict whose keys are a Literal
        path = path[:-1]
        known = get_args(get_args(_type_at(section, path[:-1]))[0])
    elif detail["type"] == "extra_forbidden":
        known = tuple(_type_at(section, path[:-1]).model_fields)
    elif detail["type"] == "missing":
        examples = _type_at(section, path[:-1]).model_fields[path[-1]].examples
        remedy = f"add {path[-1]} = {examples[0]}" if examples else ""
        return KeyFault(path, "is missing", remedy)
    else:
        return KeyFault(path, *explained(detail))
    name = str(path[-1])
    return KeyFault(path, f"unknown key {shown(name)}", choices(name, known))


def _type_at(hint: Any, path: KeyPath) -> Any:
    """Declared type of the table at `path`: a `Section`, or a `dict`."""
    for key in path:
        fields = getattr(hint, "model_fields", None)
        hint = fields[key].annotation if fields else get_args(hint)[-1]
        if NoneType in get_args(hint):
            hint = get_args(hint)[0]
    return hint


def _whole_number(value: object) -> str:
    if isinstance(value, str) and value.strip().isdecimal():
        return f"write {value.strip()} without quotes"
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return f"write {int(value)}"
    return "for example, 8"


def _number(value: object) -> str:
    if isinstance(value, str) and re.fullmatch(r"\d{1,9}(\.\d{1,9})?", value):
        return f"write {value} without quotes"
    return "for example, 0.5"
