"""Parse and format quantities with units. No other module handles unit prefixes.

Internally every number is in base units: s, B, B/s, FLOP, FLOP/s, W, J, kg, or dimensionless (`1`).
`format_quantity` writes for people and `format_exact_quantity` for files. The set of units is
fixed. An ambiguous unit such as `Gb` is rejected with both of its possible meanings.
"""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Iterator
from decimal import Context, Decimal
from typing import Annotated, NamedTuple

Seconds = Annotated[float, "s"]
Bytes = Annotated[float, "B"]
BytesPerSecond = Annotated[float, "B/s"]
SecondsPerByte = Annotated[float, "s/B"]
Flop = Annotated[float, "FLOP"]
FlopPerSecond = Annotated[float, "FLOP/s"]
PerSecond = Annotated[float, "1/s"]
Watts = Annotated[float, "W"]
Joules = Annotated[float, "J"]
Kilograms = Annotated[float, "kg"]
Ratio = Annotated[float, "1"]
Count = Annotated[float, "1"]


class UnitError(ValueError):
    """Raised for text that is not the expected quantity. The message gives a fix."""


class _Dimension(NamedTuple):
    """The error-message wording and display units of a physical dimension, such as time."""

    name: str
    example: str
    suggested_units: tuple[str, str]  # offered when a number has no unit
    display_units: tuple[str, ...]  # ascending
    allows_zero: bool


_DIMENSIONS = {
    "s": _Dimension(
        name="a time",
        example="'1.5 us'",
        suggested_units=("us", "ms"),
        display_units=("ns", "us", "ms", "s", "min", "h", "d"),
        allows_zero=True,
    ),
    "B": _Dimension(
        name="a data size",
        example="'80 GB'",
        suggested_units=("GB", "GiB"),
        display_units=("B", "kB", "MB", "GB", "TB", "PB", "EB"),
        allows_zero=True,
    ),
    "B/s": _Dimension(
        name="a data rate",
        example="'400 Gbit/s'",
        suggested_units=("Gbit/s", "GB/s"),
        display_units=("B/s", "kB/s", "MB/s", "GB/s", "TB/s", "PB/s", "EB/s"),
        allows_zero=False,
    ),
    "FLOP": _Dimension(
        name="a FLOP count",
        example="'2 TFLOP'",
        suggested_units=("GFLOP", "TFLOP"),
        display_units=("FLOP", "kFLOP", "MFLOP", "GFLOP", "TFLOP", "PFLOP", "EFLOP", "ZFLOP"),
        allows_zero=True,
    ),
    "FLOP/s": _Dimension(
        name="a FLOP rate",
        example="'312 TFLOP/s'",
        suggested_units=("GFLOP/s", "TFLOP/s"),
        display_units=(
            *("FLOP/s", "kFLOP/s", "MFLOP/s", "GFLOP/s"),
            *("TFLOP/s", "PFLOP/s", "EFLOP/s", "ZFLOP/s"),
        ),
        allows_zero=False,
    ),
    "W": _Dimension(
        name="a power",
        example="'700 W'",
        suggested_units=("W", "kW"),
        display_units=("W", "kW", "MW", "GW"),
        allows_zero=False,
    ),
    "J": _Dimension(
        name="an amount of energy",
        example="'40 kWh'",
        suggested_units=("kWh", "MWh"),
        display_units=("J", "Wh", "kWh", "MWh", "GWh", "TWh"),
        allows_zero=True,
    ),
    "kg": _Dimension(
        name="a mass",
        example="'120 kg'",
        suggested_units=("kg", "t"),
        display_units=("g", "kg", "t", "kt", "Mt"),
        allows_zero=True,
    ),
    "1": _Dimension(
        name="a plain number",
        example="'0.5' or '50 %'",
        suggested_units=("", "%"),
        display_units=("",),
        allows_zero=True,
    ),
}

_SI_PREFIXES = {prefix: Decimal(1000) ** n for n, prefix in enumerate(("", *"kMGTPEZ"))}
_IEC_PREFIXES = {f"{prefix}i": Decimal(1024) ** n for n, prefix in enumerate("KMGTPE", start=1)}
_SECONDS_BY_UNIT = {
    "ns": "1e-9",
    "us": "1e-6",
    "\u00b5s": "1e-6",  # micro sign
    "\u03bcs": "1e-6",  # Greek mu, which looks the same
    "ms": "1e-3",
    **dict.fromkeys(("s", "sec", "second", "seconds"), "1"),
    "min": "60",
    "h": "3600",
    "d": "86400",
}
_OMIT_CENTS_FROM = 100  # dollars
_KILOGRAMS_BY_UNIT = {"g": "1e-3", "kg": "1", "t": "1e3", "kt": "1e6", "Mt": "1e9"}
_BITS_PER_BYTE = 8
_COUNT_SUFFIXES = ((10**12, "T"), (10**9, "B"), (10**6, "M"), (10**3, "K"))
COUNT_PATTERN = r"^([0-9]{1,15}(?:\.[0-9]+)?) ?([TBMKtbmk])$"


def _iter_units() -> Iterator[tuple[str, str, Decimal]]:
    """Yield `(symbol, dimension, size in base units)` for every unit."""
    for symbol, kilograms in _KILOGRAMS_BY_UNIT.items():
        yield symbol, "kg", Decimal(kilograms)
    bit = Decimal(1) / _BITS_PER_BYTE
    yield "", "1", Decimal(1)
    yield "%", "1", Decimal("0.01")
    for symbol, seconds in _SECONDS_BY_UNIT.items():
        yield symbol, "s", Decimal(seconds)
    for prefix, size in (_SI_PREFIXES | _IEC_PREFIXES).items():
        for name, factor in (("B", Decimal(1)), ("bit", bit), ("bits", bit)):
            yield f"{prefix}{name}", "B", size * factor
            yield f"{prefix}{name}/s", "B/s", size * factor
    for prefix, size in _SI_PREFIXES.items():
        yield f"{prefix}bps", "B/s", size * bit
        yield f"{prefix}W", "W", size
        yield f"{prefix}J", "J", size
        yield f"{prefix}Wh", "J", size * Decimal(_SECONDS_BY_UNIT["h"])
        yield f"{prefix}FLOP", "FLOP", size
        yield f"{prefix}FLOP/s", "FLOP/s", size
        yield f"{prefix}FLOPS", "FLOP/s", size


_UNITS = {symbol: (dimension, size) for symbol, dimension, size in _iter_units()}


def _iter_ambiguous_units() -> Iterator[tuple[str, str, tuple[str, str]]]:
    """Yield `(symbol, ambiguity, alternatives)` for every ambiguous unit."""
    yield "m", "minutes or milliseconds", ("min", "ms")
    for rate_suffix in ("", "/s"):
        yield f"KB{rate_suffix}", "1000 or 1024 bytes", (f"kB{rate_suffix}", f"KiB{rate_suffix}")
        for prefix in (*_SI_PREFIXES, *_IEC_PREFIXES):
            alternatives = (f"{prefix}bit{rate_suffix}", f"{prefix}B{rate_suffix}")
            for typed_prefix in {prefix, prefix.lower(), prefix[:1].upper() + prefix[1:]}:
                yield f"{typed_prefix}b{rate_suffix}", "bits or bytes", alternatives
    for prefix in _SI_PREFIXES:
        yield (f"{prefix}FLOPs", "a count or a rate", (f"{prefix}FLOP", f"{prefix}FLOP/s"))


_AMBIGUOUS_UNITS = {
    symbol: (ambiguity, alternatives) for symbol, ambiguity, alternatives in _iter_ambiguous_units()
}

_NUMBER_PATTERN = r"[+-]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?"
_QUANTITY_PATTERN = re.compile(rf"({_NUMBER_PATTERN})\s*(.*)")
_NOT_FINITE_PATTERN = re.compile(r"[+-]?(?:nan|inf|infinity)\b.*", re.IGNORECASE)
# Without traps, an overflow gives infinity, which `parse_quantity` reports itself.
_DECIMAL_CONTEXT = Context(prec=60, traps=[])


def parse_quantity(text: str, unit: str) -> float:
    """Parse `text` into base units.

    The multiplication is done in decimal, so that '5 us' is exactly the float 5e-6.

    Args:
        text: A number and a unit, such as '1.5 us'. The unit `1` also takes a bare number.
        unit: The expected SI unit: s, B, B/s, FLOP, FLOP/s, W, J, kg or 1.

    Raises:
        UnitError: `text` is not such a quantity, is negative, or is a zero rate.

    >>> parse_quantity("400 Gbit/s", "B/s")
    50000000000.0
    """
    text = text.strip()
    if _NOT_FINITE_PATTERN.fullmatch(text):
        raise UnitError(f"{text!r} is not finite, {_format_expected(unit)}")
    match = _QUANTITY_PATTERN.fullmatch(text)
    if match is None:
        raise UnitError(f"{text!r} does not begin with a number, {_format_expected(unit)}")
    number, symbol = match.groups()
    size = _unit_size(text, number, symbol, unit)
    value = float(_DECIMAL_CONTEXT.multiply(_DECIMAL_CONTEXT.create_decimal(number), size))
    if not math.isfinite(value):
        raise UnitError(f"{text!r} is not finite in double precision, {_format_expected(unit)}")
    if number.startswith("-"):
        raise UnitError(f"{text!r} is negative, {_format_expected(unit)}")
    if value == 0 and not _DIMENSIONS[unit].allows_zero:
        raise UnitError(f"{text!r} is zero, {_format_expected(unit)}")
    return value


def split_quantity(text: str) -> tuple[str, str, str]:
    """Return the number in a text, its unit, and the SI unit with which to parse it.

    >>> split_quantity("400 Gbit/s"), split_quantity("fp8")
    (('400', 'Gbit/s', 'B/s'), ('fp8', '', '1'))
    """
    match = _QUANTITY_PATTERN.fullmatch(text.strip())
    number, symbol = match.groups() if match else (text, "")
    return number, symbol, _UNITS.get(symbol, _UNITS[""])[0]


def _unit_size(text: str, number: str, symbol: str, unit: str) -> Decimal:
    """Return the base units per `symbol`, or raise if it measures something other than `unit`."""
    if symbol in _AMBIGUOUS_UNITS:
        ambiguity, (first_unit, second_unit) = _AMBIGUOUS_UNITS[symbol]
        raise UnitError(
            f"{text!r} is ambiguous, {symbol!r} may mean {ambiguity}: "
            f"write '{number} {first_unit}' or '{number} {second_unit}'"
        )
    if symbol not in _UNITS:
        raise UnitError(
            f"{text!r} has the unknown unit {symbol!r}"
            f"{_format_unit_suggestion(symbol, unit)}, {_format_expected(unit)}"
        )
    dimension, size = _UNITS[symbol]
    if dimension == unit:
        return size
    if not symbol:
        first_unit, second_unit = _DIMENSIONS[unit].suggested_units
        raise UnitError(
            f"{text!r} has no unit, expected {_DIMENSIONS[unit].name}, such as"
            f" '{number} {first_unit}' or '{number} {second_unit}'"
        )
    raise UnitError(f"{text!r} is {_DIMENSIONS[dimension].name}, {_format_expected(unit)}")


def _format_expected(unit: str) -> str:
    """Return the "expected ..., such as ..." ending of an error message."""
    dimension = _DIMENSIONS[unit]
    return f"expected {dimension.name}, such as {dimension.example}"


def _format_unit_suggestion(symbol: str, unit: str) -> str:
    """Suggest a similar unit of the expected dimension, or return an empty string."""
    candidates = [candidate for candidate, (dimension, _) in _UNITS.items() if dimension == unit]
    case_matches = [candidate for candidate in candidates if candidate.lower() == symbol.lower()]
    # Unlike in a name, case matters in a unit: Gb/s is not GB/s.
    matches = case_matches or difflib.get_close_matches(symbol, candidates, n=1)
    return f" (did you mean {matches[0]!r}?)" if matches else ""


def format_quantity(value: float, unit: str, digits: int = 3) -> str:
    """Format `value` with the smallest prefix that keeps the number below 1000.

    Times of 1000 s or more use minutes, hours and days by the same rule.

    >>> format_quantity(5e10, "B/s")
    '50.0 GB/s'
    """
    return _format_in_units(value, _DIMENSIONS[unit].display_units, digits)


def format_count(count: float) -> str:
    """Format a parameter count with a K, M, B or T suffix, as model cards do.

    >>> format_count(8_030_261_248), format_count(999_885_952)
    ('8.03 B', '1 B')
    """
    rounded = float(f"{count:.3g}")  # rounding can reach the next suffix
    scale, suffix = next((row for row in _COUNT_SUFFIXES if rounded >= row[0]), _COUNT_SUFFIXES[-1])
    return f"{rounded / scale:,g} {suffix}"


def parse_count(text: str) -> float | None:
    """Return the count that `format_count` writes, or None if the text is no such count.

    >>> parse_count("8.03 B"), parse_count("350m"), parse_count("8 GB")
    (8030000000.0, 350000000.0, None)
    """
    if not (match := re.fullmatch(COUNT_PATTERN, text)):
        return None
    scale = next(scale for scale, suffix in _COUNT_SUFFIXES if suffix == match[2].upper())
    return float(Decimal(match[1]) * scale)


def format_memory(value: Bytes, digits: int = 3) -> str:
    """Format a memory size with binary prefixes up to GiB.

    >>> format_memory(80e9)
    '74.5 GiB'
    """
    return _format_in_units(value, ("B", "KiB", "MiB", "GiB"), digits)


def format_dollars(amount: float) -> str:
    """Format an amount in US dollars.

    >>> format_dollars(12345.6), format_dollars(2.5)
    ('$12,346', '$2.50')
    """
    return f"${amount:,.0f}" if amount >= _OMIT_CENTS_FROM else f"${amount:.2f}"


def format_duration(value: Seconds) -> str:
    """Format a long duration in the largest unit that gives a number of at least 1.

    >>> format_duration(1.8e6), format_duration(600.0)
    ('20.8 d', '10 min')
    """
    for symbol in ("d", "h", "min"):
        number = convert_to_unit(value, symbol)
        if number >= 1:
            return f"{number:,.0f} {symbol}" if number > 100 else f"{number:.3g} {symbol}"
    return format_quantity(value, "s")


def format_exact_quantity(value: float, unit: str) -> str:
    """Format `value` so that `parse_quantity` reads back exactly the same float.

    >>> format_exact_quantity(5e10, "B/s")
    '50000000000.0 B/s'
    """
    return f"{float(value)!r} {unit}" if unit != "1" else repr(float(value))


def convert_to_unit(value: float, symbol: str) -> float:
    """Convert `value` from base units to the unit `symbol`.

    >>> convert_to_unit(0.0025, "us")
    2500.0
    """
    _, size = _UNITS[symbol]
    return value * float(1 / size) if size < 1 else value / float(size)


def _format_in_units(value: float, symbols: tuple[str, ...], digits: int) -> str:
    """Format `value` in the first of `symbols` that brings the number below 1000."""
    if value == 0 or not math.isfinite(value):
        base_unit = next(candidate for candidate in symbols if _UNITS[candidate][1] == 1)
        return f"{value:g} {base_unit}".rstrip()
    rounding = Context(prec=digits)
    number = Decimal(0)
    symbol = ""
    for symbol in symbols:  # stops at the last one, however large the number
        # Round before comparing, so that 999.9 B becomes 1.00 kB.
        number = rounding.divide(Decimal(value), _UNITS[symbol][1])
        if number.adjusted() < 3:
            break
    decimals = digits - 1 - number.adjusted()
    is_fixed_point = -4 < number.adjusted() < 9
    number_text = f"{number:.{max(decimals, 0)}f}" if is_fixed_point else f"{number:.{digits - 1}e}"
    return f"{number_text} {symbol}".rstrip()
