"""The bandwidth of a graph's edge, under the names that others give it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.topologies.units import BytesPerSecond, UnitError, parse_quantity

_BANDWIDTH_ALIASES = ("bandwidth", "speed", "capacity", "linkspeed")
_ZOO_RAW_SPEED = "linkspeedraw"
"""Bits a second, in the Internet Topology Zoo."""
_ZOO_SPEED_PREFIX = "linkspeedunits"
"""Prefix of a number of bits a second, beside `LinkSpeed`, there too."""


def parse_bandwidth_attribute(
    attributes: Mapping[str, Any], default: BytesPerSecond
) -> BytesPerSecond:
    """Return an edge's bandwidth under any of its aliases, or `default` [B/s].

    Raises:
        UnitError: The value is not a bandwidth. The message names the attribute.

    >>> parse_bandwidth_attribute({"LinkSpeedRaw": 1e10}, 1.0)
    1250000000.0
    >>> parse_bandwidth_attribute({"capacity": "10 Gbit/s"}, 1.0)
    1250000000.0
    """
    by_lowercase_name = {name.lower(): (name, value) for name, value in attributes.items() if value}
    if _ZOO_RAW_SPEED in by_lowercase_name:
        name, value = by_lowercase_name[_ZOO_RAW_SPEED]
        return _parse_bandwidth(name, f"{value} bit/s")
    for alias in _BANDWIDTH_ALIASES:
        if alias in by_lowercase_name:
            name, value = by_lowercase_name[alias]
            _, prefix = by_lowercase_name.get(_ZOO_SPEED_PREFIX, ("", ""))
            return _parse_bandwidth(name, f"{value} {prefix}bit/s" if prefix else str(value))
    return default


def _parse_bandwidth(name: str, text: str) -> BytesPerSecond:
    try:
        return parse_quantity(text, "B/s")
    except UnitError as error:
        raise UnitError(f"{name}: {error}") from None
