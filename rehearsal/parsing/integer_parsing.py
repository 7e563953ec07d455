"""Parse integers that are written as floats (256.0) or with thousands separators."""

from __future__ import annotations

import re
from json import JSONDecodeError

_INTEGER_PATTERN = re.compile(r"\d{1,3}(?:,\d{3})+|\d{1,3}(?:[ \u00a0\u2009\u202f]\d{3})+|\d+")
_UNREADABLE_INTEGER = re.compile(r"(?<![\w.])\d{641,}")  # Python's limit cannot be set lower
_MAX_LENGTH = 40  # characters; longer numbers stay text, which every reader rejects
_MAX_EXACT_FLOAT = 2**53  # floats represent every integer up to this


def coerce_integer(value: object) -> object:
    """Convert a whole float or a string of digits to int; return other values unchanged.

    >>> [coerce_integer(value) for value in (256.0, "1,024", "1 024", "8", 2.5, "1,5")]
    [256, 1024, 1024, 8, 2.5, '1,5']
    """
    if isinstance(value, float) and value.is_integer() and abs(value) < _MAX_EXACT_FLOAT:
        return int(value)
    if (
        isinstance(value, str)
        and len(value) < _MAX_LENGTH
        and _INTEGER_PATTERN.fullmatch(value.strip())
    ):
        return int(re.sub(r"\D", "", value))
    return value


def explain_json_error(error: Exception, text: str) -> str:
    """Return the JSON parser's message, or the line of an integer that is too long for Python."""
    if isinstance(error, JSONDecodeError) or not (match := _UNREADABLE_INTEGER.search(text)):
        return str(error)
    line = text.count("\n", 0, match.start()) + 1
    return f"line {line} has a number of {len(match[0]):,} digits"
