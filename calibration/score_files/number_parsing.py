"""Parse the numbers of score files, with or without a unit."""

from __future__ import annotations

import math
import re
import sys

from rehearsal.parsing.toml_section import format_value
from rehearsal.units import UnitError, parse_quantity

_NUMBER = re.compile(r"[\d._]+(?:[eE][-+]?\d+)?")


def parse_positive(value: object, unit: str) -> float:
    """Parse a positive number, with or without a unit, in SI units.

    Raises:
        ValueError: The value is not a positive number.

    >>> parse_positive(2, "s"), parse_positive("2 ms", "s"), parse_positive("2", "s")
    (2.0, 0.002, 2.0)
    """
    number = _parse_unitless(value)
    if number is None:
        if not isinstance(value, str):
            raise ValueError(f"must be a number, got {format_value(value)}")
        if not value.strip():
            raise ValueError("is empty")
        try:
            number = parse_quantity(value, unit)
        except UnitError as error:
            raise ValueError(str(error)) from None
    if not math.isfinite(number) or number <= 0:
        raise ValueError(f"must be positive, got {format_value(value)}")
    return number


def parse_scaled(cell: str, unit: str, scale: float) -> float:
    """Parse a measured cell in SI units. `scale` applies to cells without a unit.

    Raises:
        ValueError: The cell is not positive, or its unit contradicts `scale`.

    >>> parse_scaled("9", "s", 0.5), parse_scaled("9 ms", "s", 0.001)
    (4.5, 0.009)
    """
    number = parse_positive(cell, unit)
    if scale == 1 or _parse_unitless(cell) is not None:
        return scale * number
    # A cell with a unit is not scaled again, so `scale` must equal that unit.
    one_unit = _NUMBER.sub("1", cell, count=1)
    if not math.isclose(parse_positive(one_unit, unit), scale):
        message = f"{format_value(cell)} has a unit, but its column also has scale = {scale:g}"
        raise ValueError(f"{message}; remove the unit or the scale")
    return number


def _parse_unitless(value: object) -> float | None:
    if isinstance(value, str):
        try:
            return float(value)
        except ValueError:
            return None
    return float(value) if is_number(value) else None  # type: ignore[arg-type]  # checked by is_number


def is_number(value: object) -> bool:
    """Return whether a value is a finite float, or an int that a float can hold."""
    return type(value) in {int, float} and abs(value) <= sys.float_info.max  # type: ignore[arg-type]  # checked first


def is_nearly_integer(value: float) -> bool:
    """Return whether a value is an integer up to floating-point error."""
    return math.isclose(value, round(value), rel_tol=1e-9)
