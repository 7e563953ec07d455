"""Parse numbers, booleans and names as templates and generated configs write them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from math import isfinite
from typing import TypeVar

from rehearsal.parsing.integer_parsing import coerce_integer

_Value = TypeVar("_Value")

_MAX_INTEGER = 2**63  # no training library takes more


def parse_int(value: object) -> int | None:
    """Return the integer that a value represents, or None unless it is a 64-bit integer.

    >>> [parse_int(value) for value in (2.0, "2", "-1", "5e8", 2.5, "auto", True)]
    [2, 2, -1, 500000000, None, None, None]
    """
    number = coerce_integer(value)
    if isinstance(number, str):
        with suppress(ValueError):
            number = coerce_integer(float(number))
    return number if type(number) is int and abs(number) < _MAX_INTEGER else None


def parse_bool(value: object) -> bool | None:
    """Return the boolean that a value represents, or None.

    >>> [parse_bool(value) for value in (True, "False", 1, "0", "auto", 2)]
    [True, False, True, False, None, None]
    """
    if str(value).lower() in {"true", "false"}:
        return str(value).lower() == "true"
    return bool(parse_int(value)) if parse_int(value) in {0, 1} else None


def parse_float(value: object) -> float | None:
    """Return the finite number that a value represents, or None."""
    with suppress(ValueError):
        return number if isfinite(number := float(str(value))) else None
    return None


def match_first(values_by_pattern: Mapping[str, _Value], text: str) -> _Value | None:
    """Return the value of the first regular expression that occurs in `text`, or None.

    >>> match_first({"8bit": "adam-8bit", "adam": "adam"}, "adamw_8bit")
    'adam-8bit'
    """
    matches = (value for pattern, value in values_by_pattern.items() if re.search(pattern, text))
    return next(matches, None)
