"""Expand a range of values to sweep, such as `4..64`, `1e9..1e12` or `25..800 Gbit/s`."""

from __future__ import annotations

from math import ceil, floor, log2, log10
from typing import Any

from rehearsal.units import convert_to_unit, parse_quantity, split_quantity

RANGE_HELP = (
    "4..64 means 4,8,16,32,64, 4..64:4 means 4,8,12,...,64, and 0..3 means 0,1,2,3; "
    "1e9..1e12 and 25..800 Gbit/s are ranges too"
)
_MAX_LENGTH = 10_000
_MAX_RATIO = 1e20
_MAX_INTERVALS = 7  # between the round values of a range


def expand_range(text: str, *, counts: bool = False) -> list[Any]:
    """Return the values of `FIRST..LAST` or `FIRST..LAST:STEP`, or raise `ValueError`.

    Plain integers double as far as they stay in the range; with `counts` or from 0, they count by
    one. Any other range has both of its ends, and round values in their units between them.

    >>> expand_range("4..20"), expand_range("1..10 ms")
    ([4, 8, 16], ['1 ms', '2 ms', '5 ms', '10 ms'])
    """
    start, _, rest = text.partition("..")
    parts = [start, *rest.split(":", 1)]
    numbers, symbols, kinds = zip(*map(split_quantity, parts), strict=True)
    # A part without a unit takes that of an end, as in `1..10 ms`. All are converted to that unit.
    unit, kind = (symbols[0], kinds[0]) if symbols[0] else (symbols[1], kinds[1])
    texts = [f"{number} {symbol or unit}" for number, symbol in zip(numbers, symbols, strict=True)]
    first, last, *steps = (_round(convert_to_unit(parse_quantity(t, kind), unit)) for t in texts)

    # A written step comes first in `steps`, so it wins over the step of 1.
    is_integer = not unit and all(map(str.isdecimal, numbers))
    if is_integer and (counts or not first):
        steps.append(1)
    limit = first + steps[0] * _MAX_LENGTH if steps else (first or 1) * _MAX_RATIO
    if not first <= last < limit:
        allowed = f"it must ascend through at most {_MAX_LENGTH:,} values"
        raise ValueError(f"'{text}' is an empty or too long range; {allowed}")

    if steps:
        values = [_round(first + n * steps[0]) for n in range(1 + int((last - first) / steps[0]))]
    elif is_integer:
        values = [first * 2**n for n in range(int(last / first).bit_length())]
    elif last:
        # Round values grow geometrically, so a range from 0 needs a positive start for them.
        values = [first, *_list_round_values(first or last / 200, last)]
    else:
        values = []

    if is_integer:
        return [*map(int, values)]
    values = [*dict.fromkeys([*values, last])]
    return [_write(value, unit, symbols[1] or unit, kind) for value in values] if unit else values


def _list_round_values(first: float, last: float) -> list[float]:
    """Return doublings if they lead to `last`, or else a series such as 1, 3, 10, 30."""
    if (doublings := log2(last / first)) >= 2 and doublings.is_integer():
        return [first * 2**n for n in range(0, int(doublings), ceil(doublings / _MAX_INTERVALS))]
    powers = range(floor(log10(first)), ceil(log10(last)))
    for digits in ((1, 2, 5), (1, 3)):
        values = [x for n in powers for d in digits if first < (x := float(f"{d}e{n}")) < last]
        if len(values) < _MAX_INTERVALS:
            return values
    return [10.0**n for n in powers[1:]]


def _write(value: float, unit: str, last_unit: str, kind: str) -> str:
    """Write a value in the unit of the range's last end, if it is a round number of that."""
    other = _round(convert_to_unit(parse_quantity(f"{value} {unit}", kind), last_unit))
    return f"{other:.12g} {last_unit}" if 1 <= other == round(other, 2) else f"{value:.12g} {unit}"


def _round(value: float) -> float:
    return float(f"{value:.15g}")
