"""The catalogue: devices and links by name, each in a TOML file that says its source.

One file holds one entry, so that a plan parses only what it names. Every number has a
source: the file's `[source]`, or where a field's differs `[source_of.field]`. A source
says how the number was read (`table`, `text`, `derived`, `assumed`, `memory`); what
was recalled and not looked up carries a confidence.

A device's memory is what its driver shows of it, not the GB of its data sheet: boards
have nearly as many GiB, less what error correction and the driver take.

Limits: peaks of boards before 2017 are at the boost clock, except where boost has to be
set by hand (K40). Absent `num_units` become 0.
"""

from __future__ import annotations

import re
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.topologies.device_file import Sheet, UnknownName, device_in
from rehearsal.topologies.device_table import cite
from rehearsal.topologies.hardware import Device, Link
from rehearsal.topologies.names import meant, similar
from rehearsal.topologies.profile_file import is_file_name
from rehearsal.topologies.units import (
    BytesPerSecond,
    format_memory,
    format_quantity,
    parse_quantity,
)

_ROOT = Path(__file__).with_name("catalogue")


def device(name: str) -> Device:
    """The accelerator called `name`, or that has it among its aliases.

    A name that ends in `.toml` is the path of a file that holds the device.

    Raises:
        UnknownName: there is none.
    """
    if is_file_name(name):
        return device_in(Path(name), link)
    return _named_device(name)


@cache
def _named_device(name: str) -> Device:
    sheet = Sheet.model_validate(_load("devices", name))
    return sheet.device(sheet.profile)


@cache
def link(name: str) -> Link:
    """The link called `name`, or that has it among its aliases.

    Raises:
        UnknownName: there is none.
    """
    entry = _load("links", name)
    return Link(
        name=entry["name"],
        bandwidth=parse_quantity(entry["bandwidth"], "B/s"),
        latency=parse_quantity(entry["latency"], "s"),
        efficiency=entry["efficiency"],
        source=cite(entry),
        copy_rate=_most(entry, "copy_rate"),
        collective_rate=_most(entry, "collective_rate"),
        cables=entry.get("cables", 1),
        kind=entry.get("kind", ""),
        plugin_latency=parse_quantity(entry.get("plugin_latency", "0 s"), "s"),
        long_latency=parse_quantity(entry.get("long_latency", "0 s"), "s"),
        has_order=entry.get("has_order", True),
    )


def _most(entry: dict[str, Any], key: str) -> BytesPerSecond:
    """A bound of what a host gets through such links; infinite without one."""
    text = entry.get(key)
    return parse_quantity(text, "B/s") if text else float("inf")


def device_names() -> tuple[str, ...]:
    """Names of all devices, without aliases, sorted."""
    return _names("devices")


def link_names() -> tuple[str, ...]:
    """Names of all links, without aliases, sorted."""
    return _names("links")


def describe_devices() -> list[dict[str, Any]]:
    """A row for each device, headings as keys, for `simulate list devices`."""
    return [_describe_device(_read("devices", name)) for name in device_names()]


def describe_links() -> list[dict[str, str]]:
    """A row for each link, headings as keys, for `simulate list links`."""
    return [_describe_link(_read("links", name)) for name in link_names()]


def _describe_device(entry: dict[str, Any]) -> dict[str, Any]:
    record = device(entry["name"])
    peaks = (
        f"{number_format} {format_quantity(rate, 'FLOP/s')}"
        for number_format, rate in record.peak.items()
    )
    return {
        "name": record.name,
        "device": entry["title"],
        "memory": format_memory(record.memory),
        "memory bandwidth": format_quantity(record.memory_bandwidth, "B/s"),
        "peak": ", ".join(peaks),
        "fabric": record.fabric,
        "host": entry["host"],
        "profile": record.profile,
        "also": ", ".join(entry["aliases"]),
        "source": record.source,
        "memory_bytes": record.memory,
        "memory_bandwidth_bytes_per_s": record.memory_bandwidth,
        "peak_flop_per_s": dict(record.peak),
        "power_w": record.power or None,
    }


def _describe_link(entry: dict[str, Any]) -> dict[str, str]:
    record = link(entry["name"])
    return {
        "name": record.name,
        "link": entry["title"],
        "bandwidth": format_quantity(record.bandwidth, "B/s"),
        "latency": format_quantity(record.latency, "s"),
        "efficiency": format_quantity(record.efficiency, "1"),
        "also": ", ".join(entry["aliases"]),
        "source": record.source,
    }


@cache
def _names(kind: str) -> tuple[str, ...]:
    stems = (path.stem for path in (_ROOT / kind).glob("*.toml"))
    return tuple(sorted(stems, key=_natural_order))


def _natural_order(name: str) -> list[tuple[str, int]]:
    """Sorts `ethernet-25` before `ethernet-100`."""
    return [(word, int(number or 0)) for word, number in re.findall(r"(\D*)(\d*)", name)]


@cache
def _aliases(kind: str) -> dict[str, str]:
    """Each alias and the name it stands for; parses every file."""
    return {alias: name for name in _names(kind) for alias in _read(kind, name)["aliases"]}


@cache
def _read(kind: str, name: str) -> dict[str, Any]:
    return tomllib.loads((_ROOT / kind / f"{name}.toml").read_text(encoding="utf-8"))


def _load(kind: str, name: str) -> dict[str, Any]:
    """The file of `name`; aliases are looked at only where no file has that name."""
    if name in _names(kind):
        return _read(kind, name)
    aliases = _aliases(kind)
    if name in aliases:
        return _read(kind, aliases[name])
    known = [*_names(kind), *aliases]
    if (spelled := meant(name, known)) is not None:
        return _load(kind, spelled)
    near = similar(name, known)[:3]
    guess = f"; did you mean {' or '.join(map(repr, near))}?" if near else ";"
    raise UnknownName(
        f"unknown {kind.removesuffix('s')} {name!r}{guess} 'simulate list {kind}' lists them all"
    )
