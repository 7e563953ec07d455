"""A device in a file that a plan names: from a data sheet, or measured.

A data sheet has the form of the files in `topologies/catalogue/devices`. The profile
that it names prices it, `generic` where it names none. `simulate calibrate` writes the
device into the table `[device]` of a profile, which prices it.

Limits: whether a sheet's numbers are plausible is not judged.
"""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from rehearsal.topologies.device_table import FORMATS, parse_device
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile_file import LARGEST, profile_names, tables_of
from rehearsal.topologies.text_files import decoded, read_bytes
from rehearsal.topologies.units import UnitError, parse_quantity

_OF_PROFILES = frozenset({"device", "constants", "kernels", "base"})
_Check = Callable[[object], str]
"""A check of one value: what is wrong with it, or an empty text."""


class UnknownName(ValueError):  # noqa: N818 - reads as the message it carries
    """A name that stands for no device or link."""


class NotToml(UnknownName):
    """A file that no TOML parser reads, and what the parser says."""

    def __init__(self, file: Path, reason: str) -> None:
        self.file, self.reason = file, reason
        super().__init__(f"{file.name} is no TOML: {reason}")


class SheetFault(NamedTuple):
    """What is wrong with one key of a data sheet, and what to write instead.

    Fields:
        path: of the key, tables above it first.
    """

    path: tuple[str, ...]
    problem: str
    remedy: str = ""


class FaultySheet(UnknownName):
    """A data sheet with faults, and all of them."""

    def __init__(self, file: Path, faults: tuple[SheetFault, ...]) -> None:
        self.file, self.faults = file, faults
        listed = "; ".join(
            f"{'.'.join(path)}: {problem}" for path, problem, _ in faults
        )
        super().__init__(f"{file.name}: {listed}")


def device_in(path: Path, link: Callable[[str], object]) -> Device:
    """Device of a file.

    Args:
        link: finds a link by its name, or raises `UnknownName`.

    Raises:
        NotToml: it is no TOML.
        FaultySheet: it is a data sheet with faults.
        UnknownName: it cannot be read, or holds no device.
    """
    try:
        tables = tables_of(decoded(read_bytes(path, LARGEST)))
        if _OF_PROFILES & tables.keys():
            return parse_device(tables["device"], str(path))
    except tomllib.TOMLDecodeError as error:
        raise NotToml(path, str(error)) from error
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except KeyError as error:
        problem = f"holds no device: {error} is missing"
    except (TypeError, ValueError) as error:
        problem = f"holds no device: {error}"
    else:
        return _from_sheet(path, tables, link)
    raise UnknownName(f"{path.name} {problem}")


def _from_sheet(
    path: Path, sheet: Mapping[str, Any], link: Callable[[str], object]
) -> Device:
    if not _REQUIRED.keys() & sheet.keys():
        needed = ", ".join(_REQUIRED)
        raise UnknownName(f"{path.name} holds no device; a data sheet has {needed}")
    if faults := (*_faults(sheet), *_link_faults(sheet, link)):
        raise FaultySheet(path, faults)
    unsourced = {"source": {"name": path.name, "locator": "which names no source"}}
    return parse_device(unsourced | dict(sheet), sheet.get("profile", "generic"))


def _faults(sheet: Mapping[str, Any]) -> Iterator[SheetFault]:
    for key, value in sheet.items():
        if key not in _CHECKS:
            yield _unknown((key,), _CHECKS)
        elif problem := _CHECKS[key](value):
            yield SheetFault((key,), problem)
    for key, example in _REQUIRED.items():
        if key not in sheet:
            yield SheetFault((key,), "is missing", f"add {key} = {example}")
    if sheet.get("peer_to_peer") is False and "host" not in sheet:
        problem = "false, but nothing says what joins the device to its host"
        yield SheetFault(("peer_to_peer",), problem, 'add host = "pcie-4-x16"')
    peaks = sheet.get("peak")
    for name, rate in peaks.items() if isinstance(peaks, dict) else ():
        if name not in FORMATS:
            yield _unknown(("peak", name), FORMATS)
        elif problem := _quantity("FLOP/s")(rate):
            yield SheetFault(("peak", name), problem)


def _link_faults(
    sheet: Mapping[str, Any], link: Callable[[str], object]
) -> Iterator[SheetFault]:
    for key in ("fabric", "host", "network"):
        name = sheet.get(key)
        try:
            link(name) if isinstance(name, str) and name else None
        except UnknownName as error:
            yield SheetFault((key,), str(error))


def _unknown(path: tuple[str, ...], known: Collection[str]) -> SheetFault:
    name = path[-1]
    return SheetFault(path, f"unknown key '{name}'", _choices(name, known))


def _choices(name: str, known: Collection[str]) -> str:
    near = difflib.get_close_matches(name.lower(), known, n=1)
    guess = f"did you mean '{near[0]}'? " if near else ""
    return f"{guess}allowed: {', '.join(known)}"


def _quantity(unit: str) -> _Check:
    def check(value: object) -> str:
        try:
            parse_quantity(value if isinstance(value, str) else str(value), unit)
        except UnitError as error:
            return str(error)
        return "" if isinstance(value, str) else "takes text: write it in quotes"

    return check


def _memory(value: object) -> str:
    if problem := _quantity("B")(value):
        return problem
    return "" if parse_quantity(str(value), "B") else "is zero"


def _text(value: object) -> str:
    return "" if isinstance(value, str) and value else "takes text"


def _count(value: object) -> str:
    is_count = isinstance(value, int) and not isinstance(value, bool) and value >= 0
    return "" if is_count else "takes a whole number, such as 108"


def _ratio(value: object) -> str:
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    is_ratio = is_number and 0 < float(str(value)) < float("inf")
    return "" if is_ratio else "takes a number above 0"


def _truth(value: object) -> str:
    return "" if isinstance(value, bool) else "takes true or false"


def _peaks(value: object) -> str:
    has_peaks = isinstance(value, dict) and value
    return "" if has_peaks else f"takes a table, such as {_REQUIRED['peak']}"


def _source(value: object) -> str:
    is_source = isinstance(value, dict) and {"name", "locator"} <= value.keys()
    return "" if is_source else 'takes { name = "...", locator = "..." }'


def _sources(value: object) -> str:
    is_wrong = not isinstance(value, dict) or any(map(_source, value.values()))
    return _source(None) if is_wrong else ""


def _profile(value: object) -> str:
    known = profile_names()
    is_known = value in known
    return "" if is_known else f"unknown profile; {_choices(str(value), known)}"


def _names(value: object) -> str:
    is_names = isinstance(value, list) and all(isinstance(name, str) for name in value)
    return "" if is_names else "takes an array of names"


_REQUIRED = {
    "name": '"h20"',
    "memory": '"80 GB"',
    "memory_bandwidth": '"2 TB/s"',
    "fabric": '"pcie-4-x16"',
    "peak": '{ bf16 = "312 TFLOP/s" }',
}
"""Keys of every data sheet, each with an example."""

_CHECKS: dict[str, _Check] = {
    "name": _text,
    "title": _text,
    "aliases": _names,
    "memory": _memory,
    "memory_bandwidth": _quantity("B/s"),
    "num_units": _count,
    "architecture": _text,
    "fabric": _text,
    "host": _text,
    "network": _text,
    "adapters_per_device": _ratio,
    "power": _quantity("W"),
    "peer_to_peer": _truth,
    "profile": _profile,
    "peak": _peaks,
    "source": _source,
    "source_of": _sources,
}
