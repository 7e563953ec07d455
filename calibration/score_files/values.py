"""Numbers in score files: written plainly or with a unit, and what counts as one."""

from __future__ import annotations

import math
import re

from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.topologies.units import UnitError, parse_quantity

_NUMBER = re.compile(r"[\d._]+(?:[eE][-+]?\d+)?")


def positive(value: object, unit: str) -> float:
    """A number above zero in SI units, written as one or with its unit.

    Raises:
        ValueError: it is none; the message says what is wrong.

    >>> positive(2, "s"), positive("2 ms", "s"), positive("2", "s")
    (2.0, 0.002, 2.0)
    """
    number = _plain_number(value)
    if number is None:
        if not isinstance(value, str):
            raise ValueError(f"must be a number, got {shown(value)}")
        if not value.strip():
            raise ValueError("is empty")
        try:
            number = parse_quantity(value, unit)
        except UnitError as error:
            raise ValueError(str(error)) from None
    if not math.isfinite(number) or number <= 0:
        raise ValueError(f"must be positive, got {shown(value)}")
    return number


def scaled(cell: str, unit: str, scale: float) -> float:
    """A measured cell in SI units; `scale` converts the cells that have no unit.

    Raises:
        ValueError: it is no positive number, or its unit contradicts the scale.

    >>> scaled("9", "s", 0.5), scaled("9 ms", "s", 0.001)
    (4.5, 0.009)
    """
    number = positive(cell, unit)
    if scale == 1 or _plain_number(cell) is not None:
        return scale * number
    one_unit = _NUMBER.sub("1", cell, count=1)
    if not math.isclose(positive(one_unit, unit), scale):
        problem = f"{shown(cell)} has a unit, but its column also has scale = {scale:g}"
        raise ValueError(f"{problem}; remove the unit or the scale")
    return number


def _plain_number(value: object) -> float | None:
    if isinstance(value, str):
        try:
            return float(value)
        except ValueError:
            return None
    return float(value) if is_number(value) else None  # type: ignore[arg-type]  # just asked


def is_number(value: object) -> bool:
    """Whether a value is a number; `true` is none."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def is_whole(value: object) -> bool:
    """Whether a value is a whole number; `true` is none."""
    return isinstance(value, int) and not isinstance(value, bool)


def is_near_whole(value: float) -> bool:
    """Whether a value is whole but for rounding, as 3 x (1 / 3) is."""
    return math.isclose(value, round(value), rel_tol=1e-9)
