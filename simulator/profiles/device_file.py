"""Load a device from the catalogue, or from a user's data sheet or calibration profile.

A data sheet has the format of the files in `topologies/catalogue/devices` and names the profile to
use (default: `generic`). `simulate calibrate` instead writes the device into the `[device]` table
of the profile itself.

Limits: the numbers in a data sheet are not checked for plausibility.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.text_files import NotTextError, decode_text, read_bytes
from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.parsing.validation_errors import (
    InvalidFileError,
    InvalidKeysError,
    KeyIssue,
    validate_section,
)
from rehearsal.simulator.profiles.profile_aliases import resolve_profile_alias
from rehearsal.simulator.profiles.profile_file import (
    MAX_FILE_SIZE,
    parse_profile_keys,
    profile_names,
)
from rehearsal.topologies.catalogue import UnknownHardwareError, get_builtin_device, get_link
from rehearsal.topologies.device_schema import DataSheet
from rehearsal.topologies.hardware import Device

_PROFILE_KEYS = frozenset({"device", "constants", "kernels", "base"})
_REQUIRED_KEYS = ("name", "memory", "memory_bandwidth", "fabric", "peak")


class DeviceTomlError(UnknownHardwareError):
    """Raised when a device file is not valid TOML."""

    def __init__(self, file: Path, text: str, reason: str) -> None:
        self.file = file
        self.text = text
        self.reason = reason
        super().__init__(f"{file.name} is not valid TOML: {reason}")


class InvalidDataSheetError(InvalidFileError, UnknownHardwareError):
    """Raised when a device file has invalid keys."""


def load_device(name: str) -> Device:
    """Return the catalogue's accelerator with this name or alias, or load it from a `.toml` path.

    Raises:
        UnknownHardwareError: There is no such device.
    """
    return _load_device_file(Path(name)) if is_toml_path(name) else get_builtin_device(name)


def _load_device_file(path: Path) -> Device:
    """Load the device that a TOML file defines.

    Raises:
        DeviceTomlError: The file is not valid TOML.
        InvalidDataSheetError: The file has invalid keys.
        UnknownHardwareError: The file cannot be read or defines no device.
    """
    text = ""
    try:
        text = decode_text(read_bytes(path, MAX_FILE_SIZE))
        toml_data = parse_toml_cached(text)
        if _PROFILE_KEYS & toml_data.keys():
            if device_table := parse_profile_keys(text).device:
                if issues := [*_iter_reference_issues(toml_data["device"], "device")]:
                    raise InvalidKeysError(issues)  # noqa: TRY301 - located like all the others
                return device_table.to_device(str(path))
            problem = "does not define a device: 'device' is missing"
        elif toml_data.keys() & _REQUIRED_KEYS:
            sheet = _validate_data_sheet(path, toml_data)
            return sheet.to_device(resolve_profile_alias(sheet.profile))
        else:
            problem = f"does not define a device; a data sheet needs {', '.join(_REQUIRED_KEYS)}"
    except tomllib.TOMLDecodeError as error:
        raise DeviceTomlError(path, text, str(error)) from error
    except InvalidKeysError as error:
        raise InvalidDataSheetError(path, text, error) from None
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    except NotTextError as error:
        problem = str(error)
    except ValueError as error:
        problem = f"does not define a device: {error}"
    raise UnknownHardwareError(f"{path.name} {problem}")


def _validate_data_sheet(path: Path, toml_data: Mapping[str, Any]) -> DataSheet:
    """Validate a data sheet, reporting schema and reference errors together."""
    default_source = {"name": path.name, "locator": "no source given"}
    issues = list(_iter_reference_issues(toml_data))
    try:
        sheet = validate_section(DataSheet, {"source": default_source, **toml_data})
    except InvalidKeysError as error:
        raise InvalidKeysError([*error.issues, *issues]) from None
    if issues:
        raise InvalidKeysError(issues)
    return sheet


def _iter_reference_issues(toml_data: Mapping[str, Any], *table: str) -> Iterator[KeyIssue]:
    """Yield an error for each link or calibration profile a data sheet misnames or lacks."""
    for link_field in ("fabric", "host", "pcie", "network"):
        if isinstance(name := toml_data.get(link_field), str) and (name or link_field == "fabric"):
            try:
                get_link(name)
            except UnknownHardwareError as error:
                yield KeyIssue((*table, link_field), str(error))
    name = toml_data.get("profile")
    if isinstance(name, str) and resolve_profile_alias(name) not in profile_names():
        yield KeyIssue(
            (*table, "profile"),
            "unknown profile",
            format_choices(name, profile_names(), list_all=True),
        )
    if toml_data.get("peer_to_peer") is False and "host" not in toml_data and not table:
        problem = "without P2P, transfers go through the host, but the host link is not set"
        yield KeyIssue(("peer_to_peer",), problem, 'add host = "pcie-4-x16"')
