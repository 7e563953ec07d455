"""Convert a plan's nested tables to values by dotted key, and remove keys from them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from rehearsal.simulator.planning.sections.section_registry import SECTIONS


def iter_dotted_values(tables: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each dotted key that has a value. A table that is no section counts as one value.

    >>> dict(iter_dotted_values({"cluster": {"network": {"bus_bandwidth": {"2": "9 GB/s"}}}}))
    {'cluster.network.bus_bandwidth': {'2': '9 GB/s'}}
    """
    for name, value in tables.items():
        key = prefix + name
        if key in SECTIONS and isinstance(value, Mapping):
            yield from iter_dotted_values(value, f"{key}.")
        elif value is not None:
            yield key, value


def without_keys(
    tables: Mapping[str, Any], keys: Collection[str], prefix: str = ""
) -> dict[str, Any]:
    """Return a copy of nested tables without some dotted keys. A table that gets empty stays.

    >>> without_keys({"batch": {"global": 8, "micro": 1}}, ["batch.micro"])
    {'batch': {'global': 8}}
    """
    kept = {}
    for name, value in tables.items():
        key = prefix + name
        if key in keys:
            continue
        kept[name] = without_keys(value, keys, f"{key}.") if isinstance(value, Mapping) else value
    return kept
