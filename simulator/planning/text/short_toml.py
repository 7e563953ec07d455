"""Format a plan as a person would write it, with quantities in handy units."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from typing_extensions import override

from rehearsal.simulator.planning.sections.section_registry import TEXT_KEYS
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.units import parse_quantity

_EXACT_QUANTITY = re.compile(r"(\d+\.\d+|[\d.]+e[+-]\d+) (s|B|B/s|W)")
_UNITS = {
    "s": ("d", "h", "min", "s", "ms", "us", "ns"),
    "B": ("TB", "GB", "GiB", "MB", "MiB", "kB", "B"),
    "B/s": ("TB/s", "GB/s", "MB/s", "B/s"),
    "W": ("kW", "W"),
}


def to_short_toml(tables: Mapping[str, Any]) -> str:
    """Return TOML text that loads as the same plan as `tables`.

    >>> print(to_short_toml({"run": {"restart": "1200.0 s", "tokens": 3e11}}), end="")
    [run]
    restart = "20 min"
    tokens = 300e9
    """
    return to_toml(shorten_value(tables, ""))


class _RoundNumber(float):
    """A large number that is written in engineering notation, such as `300e9`."""

    @override
    def __repr__(self) -> str:
        for exponent in (12, 9, 6):
            text = f"{self / 10**exponent:g}e{exponent}"
            if self >= 10**exponent and "+" not in text and float(text) == self:
                return text
        return super().__repr__()


def shorten_value(value: Any, key: str) -> Any:
    """Return the value of a dotted key, with its quantities in the units that a user writes."""
    if key.endswith(".edges"):  # graphs are compared by their text
        return value
    if isinstance(value, Mapping):
        prefix = f"{key}." if key else ""
        return {name: shorten_value(item, prefix + name) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [shorten_value(item, key) for item in value]
    if isinstance(value, str) and key not in TEXT_KEYS and _EXACT_QUANTITY.fullmatch(value):
        return _shorten_quantity(value)
    return _RoundNumber(value) if isinstance(value, float) else value


def _shorten_quantity(text: str) -> str:
    """Return the quantity in the largest unit that expresses it exactly with four digits."""
    base_unit = text.partition(" ")[2]
    amount = parse_quantity(text, base_unit)
    for unit in _UNITS[base_unit]:
        number = amount / parse_quantity(f"1 {unit}", base_unit)
        candidate = f"{number:.4g} {unit}"
        if number >= 1 and parse_quantity(candidate, base_unit) == amount:
            return candidate
    return text
