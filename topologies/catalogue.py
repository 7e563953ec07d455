"""Look up devices and links by name in the TOML catalogue.

Each file holds one entry, so a plan parses only the entries it names. Every number has a source:
the file's `[source]`, or `[source_of.field]` for a single field. A source records how the number
was obtained (`table`, `text`, `derived`, `assumed`, `memory`). Numbers recalled from memory also
carry a confidence.

Device memory is the capacity that the driver reports, not the GB on the data sheet. Boards have
almost that many GiB, minus what ECC and the driver reserve.

Limits: peak FLOP/s of boards before 2017 are at the boost clock, unless boost must be enabled
manually (K40). A missing `num_units` becomes 0.
"""

from __future__ import annotations

import re
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.parsing.name_matching import match_name, suggest_names
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.topologies.device_schema import DataSheet, format_citations
from rehearsal.topologies.hardware import Device, Link
from rehearsal.units import (
    format_memory,
    format_quantity,
    parse_quantity,
)

_CATALOGUE_DIR = Path(__file__).with_name("catalogue")


class UnknownHardwareError(ValueError):
    """Raised when a name matches no device or link."""


def resolve_device_name(name: str) -> str:
    """Return the catalogue's name for a device's alias; a path or an unknown name is unchanged."""
    if is_toml_path(name):
        return name
    try:
        return get_builtin_device(name).name
    except UnknownHardwareError:
        return name  # validation reports it


@cache
def get_builtin_device(name: str) -> Device:
    """Return the accelerator with this name or alias.

    Raises:
        UnknownHardwareError: There is no such device.
    """
    sheet = DataSheet.model_validate(_find_entry("devices", name))
    return sheet.to_device(sheet.profile)


@cache
def get_link(name: str) -> Link:
    """Return the link with this name or alias.

    Raises:
        UnknownHardwareError: There is no such link.
    """
    link_entry = _find_entry("links", name)
    if link_entry.get("sockets"):
        limits = read_catalogue_file("tcp")
        sources = link_entry["source_of"] | limits["source_of"]
        link_entry = link_entry | limits | {"source_of": sources}
    return Link(
        name=link_entry["name"],
        bandwidth=parse_quantity(link_entry["bandwidth"], "B/s"),
        latency=parse_quantity(link_entry["latency"], "s"),
        efficiency=link_entry["efficiency"],
        source=format_citations(link_entry),
        uses_sockets=link_entry.get("sockets", False),
        copy_rate=_parse_limit(link_entry, "copy_rate", "B/s"),
        socket_rate=_parse_limit(link_entry, "socket_rate", "B/s"),
        nccl_rate=_parse_limit(link_entry, "nccl_rate", "B/s"),
        send_buffer=_parse_limit(link_entry, "send_buffer", "B"),
        max_nics_per_gpu=link_entry.get("max_nics_per_gpu", float("inf")),
        num_cables=link_entry.get("cables", 1),
        board_size=link_entry.get("board_size", 0),
        kind=link_entry.get("kind", ""),
        plugin_latency=parse_quantity(link_entry.get("plugin_latency", "0 s"), "s"),
        long_latency=parse_quantity(link_entry.get("long_latency", "0 s"), "s"),
        delivers_in_order=link_entry.get("has_order", True),
    )


def _parse_limit(link_entry: dict[str, Any], key: str, unit: str) -> float:
    """Parse an optional limit. A missing key means no limit."""
    text = link_entry.get(key)
    return parse_quantity(text, unit) if text else float("inf")


def device_names() -> tuple[str, ...]:
    """Return the sorted names of all devices, without aliases."""
    return _ENTRY_NAMES["devices"]


def link_names() -> tuple[str, ...]:
    """Return the sorted names of all links, without aliases."""
    return _ENTRY_NAMES["links"]


def describe_devices() -> list[dict[str, Any]]:
    """Return one table row per device for `simulate list devices`."""
    return [_describe_device(read_catalogue_file("devices", name)) for name in device_names()]


def describe_links() -> list[dict[str, str]]:
    """Return one table row per link for `simulate list links`."""
    return [_describe_link(read_catalogue_file("links", name)) for name in link_names()]


def _describe_device(device_entry: dict[str, Any]) -> dict[str, Any]:
    device = get_builtin_device(device_entry["name"])
    peaks = (
        f"{number_format} {format_quantity(rate, 'FLOP/s')}"
        for number_format, rate in device.peak.items()
    )
    return {
        "name": device.name,
        "device": device_entry["title"],
        "memory": format_memory(device.memory),
        "memory bandwidth": format_quantity(device.memory_bandwidth, "B/s"),
        "peak": ", ".join(peaks),
        "fabric": device.fabric,
        "host": device_entry["host"],
        "profile": device.profile,
        "also": ", ".join(device_entry["aliases"]),
        "source": device.source,
        "memory_bytes": device.memory,
        "memory_bandwidth_bytes_per_s": device.memory_bandwidth,
        "peak_flop_per_s": dict(device.peak),
        "power_w": device.power or None,
    }


def _describe_link(link_entry: dict[str, Any]) -> dict[str, str]:
    link = get_link(link_entry["name"])
    return {
        "name": link.name,
        "link": link_entry["title"],
        "bandwidth": format_quantity(link.bandwidth, "B/s"),
        "latency": format_quantity(link.latency, "s"),
        "efficiency": format_quantity(link.efficiency, "1"),
        "also": ", ".join(link_entry["aliases"]),
        "source": link.source,
    }


def _natural_sort_key(name: str) -> list[tuple[str, int]]:
    """Return a key that sorts `ethernet-25` before `ethernet-100`."""
    return [(word, int(number or 0)) for word, number in re.findall(r"(\D*)(\d*)", name)]


_ENTRY_NAMES = {
    kind: tuple(
        sorted(
            (path.stem for path in (_CATALOGUE_DIR / kind).glob("*.toml")), key=_natural_sort_key
        )
    )
    for kind in ("devices", "links")
}


@cache
def read_catalogue_file(*path: str) -> dict[str, Any]:
    """Parse a TOML file of the catalogue, given the parts of its path without the suffix."""
    return tomllib.loads((_CATALOGUE_DIR / f"{'/'.join(path)}.toml").read_text(encoding="utf-8"))


def _find_entry(kind: str, name: str) -> dict[str, Any]:
    """Return the parsed catalogue file of a device or link, found by name or else by alias."""
    if name in _ENTRY_NAMES[kind]:
        return read_catalogue_file(kind, name)
    valid_names = [*_ENTRY_NAMES[kind]]
    # Parsing all files is slow, and most aliases are the start of their entry's name.
    for entry in sorted(valid_names, key=lambda entry: not entry.startswith(name)):
        if name in (aliases := read_catalogue_file(kind, entry)["aliases"]):
            return read_catalogue_file(kind, entry)
        valid_names += aliases
    if (canonical_name := match_name(name, valid_names)) is not None:
        return _find_entry(kind, canonical_name)
    suggestions = suggest_names(name, valid_names)[:3]
    hint = f"; did you mean {' or '.join(map(repr, suggestions))}?" if suggestions else ";"
    raise UnknownHardwareError(
        f"unknown {kind.removesuffix('s')} {name!r}{hint} 'simulate list {kind}' lists them all"
    )
