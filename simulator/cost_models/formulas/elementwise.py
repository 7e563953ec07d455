"""Rounding, extremes and choices, for numbers and for NumPy arrays.

A formula is written and typed for floats. A fit passes arrays of profile constants
through the same code (`calibration/fitting/repricing.py`). NumPy is only imported then,
so that a plain prediction need not wait for it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

# Formulas ask ten thousand times a plan: so this is made once, and extremes of two
# numbers are compared here, not by Python's `max` and `min`.
_NUMBERS: tuple[type, ...] = (int, float)


def is_number(value: object) -> bool:
    """Whether a value is that of one plan, and not of many."""
    return isinstance(value, _NUMBERS)


def ceil(value: float) -> float:
    """The smallest whole number not below `value`."""
    return math.ceil(value) if isinstance(value, _NUMBERS) else _arrays("ceil", value)


def floor(value: float) -> float:
    """The largest whole number not above `value`."""
    return math.floor(value) if is_number(value) else _arrays("floor", value)


def log2(value: float) -> float:
    """Logarithm of `value` to base two."""
    return math.log2(value) if is_number(value) else _arrays("log2", value)


def maximum(a: float, b: float) -> float:
    """The larger of two numbers, entry by entry."""
    is_larger: object = b > a
    if is_larger is False:
        return a
    return b if is_larger is True else _arrays("maximum", a, b)


def minimum(a: float, b: float) -> float:
    """The smaller of two numbers, entry by entry."""
    is_smaller: object = b < a
    if is_smaller is False:
        return a
    return b if is_smaller is True else _arrays("minimum", a, b)


def where(condition: float, chosen: float, otherwise: float) -> float:
    """`chosen` where `condition` holds, else `otherwise`, entry by entry."""
    if isinstance(condition, _NUMBERS):
        return chosen if condition else otherwise
    return _arrays("where", condition, chosen, otherwise)


def is_any_above_one(value: float) -> bool:
    """Whether a number, or any of an array of them, is above one."""
    return value > 1 if is_number(value) else _arrays("max", value) > 1


def side_by_side(ways: Sequence[tuple[float, ...]], *given: float) -> Sequence[tuple[float, ...]]:
    """Ways to do something, to be gone through; of many plans, all of them at once.

    Args:
        ways: numbers of each.
        given: all that times follow from; if any of it is an array, the one way that
            is left has a column of numbers for each place, which broadcast to a row a
            way.
    """
    if all(map(is_number, given)):
        return ways
    import numpy as np  # noqa: PLC0415 - only batches of plans need it

    return [tuple(np.array(ways).T[:, :, None])]


def least(times: float) -> float:
    """The smallest of the rows that `side_by_side` makes."""
    return times if is_number(times) else _arrays("min", times, 0)


def _arrays(function: str, *arguments: float) -> float:
    """Result of a NumPy function on arrays, typed as formulas are."""
    import numpy as np  # noqa: PLC0415 - only batches of plans need it

    result: float = getattr(np, function)(*arguments)
    return result
