"""Numbers and flags as templates and generated configuration files spell them."""

from __future__ import annotations

from contextlib import suppress

from rehearsal.models.whole_numbers import whole


def integer(value: object) -> int | None:
    """The integer that a value spells, or None.

    >>> [integer(each) for each in (2.0, "2", "-1", "5e8", 2.5, "auto", True)]
    [2, 2, -1, 500000000, None, None, None]
    """
    number = whole(value)
    if isinstance(number, str):
        with suppress(ValueError):
            number = whole(float(number))
    return number if isinstance(number, int) and not isinstance(number, bool) else None


def flag(value: object) -> bool | None:
    """The boolean that a value spells, or None.

    >>> [flag(each) for each in (True, "False", 1, "0", "auto", 2)]
    [True, False, True, False, None, None]
    """
    if str(value).lower() in {"true", "false"}:
        return str(value).lower() == "true"
    return bool(integer(value)) if integer(value) in {0, 1} else None
