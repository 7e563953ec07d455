"""What devices rent for, and what carbon electricity has, from two dated tables.

Both are in the catalogue, each number with its date and source. They are for first
answers: a plan's own price or carbon replaces them.
"""

from __future__ import annotations

import tomllib
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.topologies.units import format_quantity, parse_quantity

_ROOT = Path(__file__).with_name("catalogue")


class Rate(NamedTuple):
    """One number of such a table.

    Fields:
        value: US dollars for an hour of a device, or CO2 equivalent of a kWh [kg].
        date: the month of a price, or the year of a mean.
        source: where it was read.
    """

    value: float
    date: str
    source: str


def price(device: str) -> Rate | None:
    """What a device rents for by the hour; None where the table has none.

    Args:
        device: by its name in the catalogue.
    """
    entry = _table("prices").get(device)
    if entry is None:
        return None
    return Rate(entry["price"], entry["date"], _cite(entry["source"]))


def carbon(region: str) -> Rate:
    """Carbon of a region's electricity.

    Raises:
        KeyError: the table does not have the region.
    """
    table = _table("regions")
    entry = table["region"][region]
    mass = parse_quantity(entry["carbon"], "kg")
    return Rate(mass, str(entry["year"]), _cite(table["source"]))


def region_names() -> tuple[str, ...]:
    """Names of all regions, sorted."""
    return tuple(sorted(_table("regions")["region"]))


def describe_regions() -> list[dict[str, Any]]:
    """A row for each region, for `simulate list regions`."""
    rates = {name: carbon(name) for name in region_names()}
    return [
        {
            "name": name,
            "CO2 per kWh": format_quantity(rate.value, "kg"),
            "of": rate.date,
            "source": rate.source,
        }
        for name, rate in rates.items()
    ]


def _cite(source: dict[str, str]) -> str:
    return f"{source['name']}, {source['locator']}"


@cache
def _table(name: str) -> dict[str, Any]:
    return tomllib.loads((_ROOT / f"{name}.toml").read_text(encoding="utf-8"))
