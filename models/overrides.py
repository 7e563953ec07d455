"""Validation of the keys and values with which a plan overrides a model.

Every `ValueError` message starts with the plan key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def check_allowed_keys(
    name: str, overrides: Mapping[str, object], *, allowed: Sequence[str]
) -> None:
    """Raise `ValueError` if `overrides` has a key that the model does not accept."""
    for key in overrides:
        if key not in allowed:
            hint = f"accepts {', '.join(allowed)}" if allowed else "has fixed dimensions"
            raise ValueError(f"{key}: does not apply to this model; {name} {hint}")


def check_required_keys(name: str, overrides: Mapping[str, object], keys: Sequence[str]) -> None:
    """Raise `ValueError` if `overrides` lacks one of `keys`."""
    missing = [key for key in keys if key not in overrides]
    if missing:
        raise ValueError(f"{missing[0]}: missing; {name} needs {', '.join(keys)}")


def check_integer(key: str, value: object, *, minimum: int = 1) -> int:
    """Return `value` if it is an integer of at least `minimum`, else raise."""
    if isinstance(value, bool) or not isinstance(value, int):
        raise ValueError(f"{key}: {value!r} is not an integer")  # noqa: TRY004
    if value < minimum:
        raise ValueError(f"{key}: {value} is below {minimum}")
    return value


def check_number(key: str, value: object) -> float:
    """Return `value` as a float if it is a number, else raise `ValueError`."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"{key}: {value!r} is not a number")  # noqa: TRY004
    return float(value)


def check_boolean(key: str, value: object) -> bool:
    """Return `value` if it is a bool, else raise `ValueError`."""
    if not isinstance(value, bool):
        raise ValueError(f"{key}: {value!r} is neither true nor false")  # noqa: TRY004
    return value
