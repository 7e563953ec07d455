"""Values of a table as most plans have them, checked without pydantic.

Whoever reads a table asks here first. This knows no messages: what it does not take is
`Unusual`, be it wrong or only spelled in another way, and pydantic decides. What it
takes, pydantic reads as the same; a test compares the two.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import isfinite
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args, get_origin

if TYPE_CHECKING:
    from rehearsal.simulator.planning.tables.section import Section

_EXACT = 2**53  # up to which every whole number is a float


class Unusual(ValueError):  # noqa: N818 - it may be right
    """A value of which only pydantic knows what it is."""


def plain_values(
    section: type[Section], table: Mapping[str, Any]
) -> tuple[dict[str, Any], set[str]]:
    """Values of a record by attribute, and which of them the table gives.

    Raises:
        ValueError: pydantic has to look at the table.
    """
    values, given = dict(section.usual), set()
    for written, value in table.items():
        name = section.attributes.get(written)
        if name is None:
            raise Unusual(written)
        key = section.model_fields[name]
        values[name] = _limited(_plain(key.annotation, value), key.options)
        given.add(name)
    for name, key in section.unusual.items():
        if name not in given:
            if key.is_required():
                raise Unusual(name)
            values[name] = key.left_out(values)
    return values, given


def _plain(hint: Any, value: Any) -> Any:
    """A value as the record holds it, if it is plainly of its type."""
    if type(value) is hint:
        if hint is float and not isfinite(value):
            raise Unusual(value)
        return value
    if hint is float and type(value) is int and abs(value) < _EXACT:
        return float(value)
    kind, parts = get_origin(hint), get_args(hint)
    if kind is Annotated:
        return _marked(value, *parts)
    if kind is Literal and type(value) in {int, str} and value in parts:
        return value
    if kind in {Union, UnionType}:
        return _either(value, parts)
    if kind is tuple and isinstance(value, list | tuple):
        parts = parts[:1] * len(value) if parts[-1] is ... else parts
        if len(parts) == len(value):
            return tuple(map(_plain, parts, value))
    if hasattr(hint, "model_fields") and isinstance(value, dict):
        return hint.checked(*plain_values(hint, value))
    raise Unusual(value)


def _marked(value: Any, hint: Any, *marks: Any) -> Any:
    """A value whose type has marks: limits, or what reads its text."""
    for mark in marks:
        if hasattr(mark, "parse"):
            value = mark.parse(value)
    value = _plain(hint, value)
    for mark in marks:
        if not hasattr(mark, "parse"):
            _limited(value, mark.options)
    return value


def _either(value: Any, hints: tuple[Any, ...]) -> Any:
    """A value of one of several types."""
    for hint in hints:
        try:
            return _plain(hint, value)
        except Unusual:
            continue
    raise Unusual(value)


def _limited(value: Any, limits: Mapping[str, Any]) -> Any:
    """The value, if it is within its limits."""
    if value is not None:
        for name, is_beyond in _BEYOND.items():
            if name in limits and is_beyond(value, limits[name]):
                raise Unusual(value)
    return value


_BEYOND: dict[str, Callable[[Any, Any], bool]] = {
    "ge": lambda value, least: value < least,
    "gt": lambda value, bound: value <= bound,
    "le": lambda value, most: value > most,
    "min_length": lambda value, least: len(value) < least,
    "max_length": lambda value, most: len(value) > most,
}
