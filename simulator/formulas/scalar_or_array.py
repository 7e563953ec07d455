"""Rounding, extrema and selection that work on both scalars and NumPy arrays.

Formulas are written and typed for floats. A fit passes the columns of a table of benchmarks through
the same code. NumPy is imported only then, so that a plain prediction starts quickly.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

# These functions run ten thousand times per plan, so the tuple is built once, and two scalars are
# compared directly instead of with `max` and `min`.
_SCALAR_TYPES: tuple[type, ...] = (int, float)


def is_scalar(value: object) -> bool:
    """Return whether `value` is a Python number instead of an array."""
    return isinstance(value, _SCALAR_TYPES)


def ceil(value: float) -> float:
    """Return the smallest integer that is at least `value`."""
    return math.ceil(value) if isinstance(value, _SCALAR_TYPES) else _call_numpy("ceil", value)


def floor(value: float) -> float:
    """Return the largest integer that is at most `value`."""
    return math.floor(value) if is_scalar(value) else _call_numpy("floor", value)


def log2(value: float) -> float:
    """Return the base-2 logarithm of `value`."""
    return math.log2(value) if is_scalar(value) else _call_numpy("log2", value)


def maximum(a: float, b: float) -> float:
    """Return the element-wise maximum."""
    is_larger: object = b > a
    # Comparing NumPy values gives neither of Python's two bool objects.
    if is_larger is False:
        return a
    return b if is_larger is True else _call_numpy("maximum", a, b)


def minimum(a: float, b: float) -> float:
    """Return the element-wise minimum."""
    is_smaller: object = b < a
    if is_smaller is False:
        return a
    return b if is_smaller is True else _call_numpy("minimum", a, b)


def where(condition: float, if_true: float, if_false: float) -> float:
    """Select `if_true` or `if_false` element-wise, like `numpy.where`."""
    if isinstance(condition, _SCALAR_TYPES):
        return if_true if condition else if_false
    return _call_numpy("where", condition, if_true, if_false)


def is_any_above_one(value: float) -> bool:
    """Return whether a scalar, or any element of an array, exceeds one."""
    return value > 1 if is_scalar(value) else _call_numpy("max", value) > 1


def broadcast_candidates(
    candidates: Sequence[tuple[float, ...]], *inputs: float
) -> Sequence[tuple[float, ...]]:
    """Stack the candidate tuples into arrays if any input is an array; else return them.

    Each field of the stacked candidate is a column vector, so that arithmetic with the inputs
    yields one row per candidate.
    """
    if all(map(is_scalar, inputs)):
        return candidates
    import numpy as np  # noqa: PLC0415 - only fits need it

    return [tuple(np.array(candidates).T[:, :, None])]


def min_over_candidates(times: float) -> float:
    """Return the minimum over the rows that `broadcast_candidates` creates."""
    return times if is_scalar(times) else _call_numpy("min", times, 0)


def _call_numpy(function_name: str, *arguments: float) -> float:
    """Call a NumPy function and type its result as a float, as the formulas expect."""
    import numpy as np  # noqa: PLC0415 - only fits need it

    result: float = getattr(np, function_name)(*arguments)
    return result
