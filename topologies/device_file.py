"""A device in a file that a plan names: from a data sheet, or measured.

A data sheet has the form of the files in `topologies/catalogue/devices`. The profile
that it names prices it, `generic` where it names none. `simulate calibrate` writes the
device into the table `[device]` of a profile, which prices it.

Limits: whether a sheet's numbers are plausible is not judged.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from pydantic import Field

from rehearsal.topologies.device_table import PEAK_EXAMPLE, DeviceTable, Format, Peak
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.key_faults import FaultyFile, FaultyKeys, KeyFault, choices, validated
from rehearsal.topologies.profile_file import LARGEST, profile_names, read_keys, tables_of
from rehearsal.topologies.text_files import decoded, read_bytes

_OF_PROFILES = frozenset({"device", "constants", "kernels", "base"})
_REQUIRED = ("name", "memory", "memory_bandwidth", "fabric", "peak")


class UnknownName(ValueError):  # noqa: N818 - reads as the message it carries
    """A name that stands for no device or link."""


class NotToml(UnknownName):
    """A file that no TOML parser reads, and what the parser says."""

    def __init__(self, file: Path, text: str, reason: str) -> None:
        self.file, self.text, self.reason = file, text, reason
        super().__init__(f"{file.name} is not valid TOML: {reason}")


class FaultySheet(FaultyFile, UnknownName):
    """A file of a device with faults, and all of them."""


class Sheet(DeviceTable):
    """A data sheet: a device, and the name of the profile that prices it."""

    peak: dict[Format, Peak] = Field(min_length=1, examples=[PEAK_EXAMPLE])  # type: ignore[assignment]  # narrower keys
    profile: str = "generic"


def device_in(path: Path, link: Callable[[str], object]) -> Device:
    """Device of a file.

    Args:
        link: finds a link by its name, or raises `UnknownName`.

    Raises:
        NotToml: it is no TOML.
        FaultySheet: keys of it are wrong.
        UnknownName: it cannot be read, or holds no device.
    """
    text = ""
    try:
        text = decoded(read_bytes(path, LARGEST))
        tables = tables_of(text)
        if _OF_PROFILES & tables.keys():
            if measured := read_keys(text).device:
                return measured.device(str(path))
            problem = "does not define a device: 'device' is missing"
        elif tables.keys() & _REQUIRED:
            sheet = _sheet(path, tables, link)
            return sheet.device(sheet.profile)
        else:
            problem = f"does not define a device; a data sheet needs {', '.join(_REQUIRED)}"
    except tomllib.TOMLDecodeError as error:
        raise NotToml(path, text, str(error)) from error
    except FaultyKeys as error:
        raise FaultySheet(path, text, error) from None
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except ValueError as error:
        problem = f"does not define a device: {error}"
    raise UnknownName(f"{path.name} {problem}")


def _sheet(path: Path, table: Mapping[str, Any], link: Callable[[str], object]) -> Sheet:
    """The validated sheet, or `FaultyKeys` with faults in and between its keys."""
    unsourced = {"name": path.name, "locator": "no source given"}
    faults = list(_reference_faults(table, link))
    try:
        sheet = validated(Sheet, {"source": unsourced, **table})
    except FaultyKeys as error:
        raise FaultyKeys([*error.faults, *faults]) from None
    if faults:
        raise FaultyKeys(faults)
    return sheet


def _reference_faults(
    table: Mapping[str, Any], link: Callable[[str], object]
) -> Iterator[KeyFault]:
    """Faults in the links and the profile that a sheet names, or has to."""
    for key in ("fabric", "host", "pcie", "network"):
        if isinstance(name := table.get(key), str):
            try:
                link(name)
            except UnknownName as error:
                yield KeyFault((key,), str(error))
    if isinstance(name := table.get("profile"), str) and name not in profile_names():
        yield KeyFault(("profile",), "unknown profile", choices(name, profile_names()))
    if table.get("peer_to_peer") is False and "host" not in table:
        problem = "without P2P, transfers go through the host, but the host link is not set"
        yield KeyFault(("peer_to_peer",), problem, 'add host = "pcie-4-x16"')
