"""Parse integers that are written as floats (256.0) or with thousands separators."""

from __future__ import annotations

import re

_INTEGER_PATTERN = re.compile(r"\d{1,3}(?:,\d{3})+|\d{1,3}(?:[ \u00a0\u2009\u202f]\d{3})+|\d+")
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
