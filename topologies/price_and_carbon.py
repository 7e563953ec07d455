"""Rental prices of devices and the carbon intensity of electricity by region.

Both tables are in the catalogue, with a date and a source for each number. They are defaults that a
plan can override.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from rehearsal.topologies.catalogue import read_catalogue_file
from rehearsal.topologies.device_schema import format_citations
from rehearsal.units import format_quantity, parse_quantity


class CitedRate(NamedTuple):
    """A price or a carbon intensity, with its date and source.

    Fields:
        value: US dollars per device-hour, or kg of CO2 equivalent per kWh.
        date: The month of a price, or the year of a mean carbon intensity.
    """

    value: float
    date: str
    source: str


def hourly_price(device: str) -> CitedRate | None:
    """Return the hourly rental price of a catalogue device, or None if unknown."""
    prices_file = read_catalogue_file("prices")
    price_entry = prices_file["device"].get(device)
    if price_entry is None:
        return None
    source = format_citations(prices_file)
    if derivation := price_entry.get("derived"):
        source += f"; derived: {derivation}"
    return CitedRate(price_entry["price"], prices_file["date"], source)


def get_price_spread() -> float:
    """Return the highest on-demand prices over those of `hourly_price`."""
    return float(read_catalogue_file("prices")["spread"])


def find_rented_network(device: str) -> tuple[str, float] | None:
    """Return the link and the NICs per GPU of a slow cloud offer for a device, if one is known."""
    offer = read_catalogue_file("prices")["network"].get(device.partition("-")[0])
    return (offer["link"], offer["nics_per_gpu"]) if offer else None


def carbon_intensity(region: str) -> CitedRate:
    """Return the carbon intensity of a region's electricity.

    Raises:
        KeyError: The region is unknown.
    """
    regions_file = read_catalogue_file("regions")
    region_entry = regions_file["region"][region]
    kg_per_kwh = parse_quantity(region_entry["carbon"], "kg")
    return CitedRate(kg_per_kwh, str(region_entry["year"]), format_citations(regions_file))


def region_names() -> tuple[str, ...]:
    """Return the sorted names of all regions."""
    return tuple(sorted(read_catalogue_file("regions")["region"]))


def describe_regions() -> list[dict[str, Any]]:
    """Return one table row per region for `simulate list regions`."""
    rates = {name: carbon_intensity(name) for name in region_names()}
    return [
        {
            "name": name,
            "CO2 per kWh": format_quantity(rate.value, "kg"),
            "of": rate.date,
            "source": rate.source,
        }
        for name, rate in rates.items()
    ]
