"""The hardware layer of a profile: kernel and NVLink rates fitted on microbenchmarks.

Each TOML file of this folder holds one measured device's coefficients, in SI units;
`rehearsal.calibration.fitting.microbenchmarks` writes them. A section is one kind of
kernel, and its keys are fields of `Profile`. A device takes each section from the most
similar device that has it.

Limits: kernels were timed alone, so the slowdown within a step is not in here. Only
NVIDIA GPUs since Ampere were measured; other devices keep their profile's constants.
"""

from __future__ import annotations

import math
import tomllib
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import LinkFit, Profile
from rehearsal.topologies.units import FlopPerSecond, Ratio

FOLDER = Path(__file__).parent
FORMAT = 1
"""Version of the files' layout."""

Sections = Mapping[str, Mapping[str, Any]]
Rates = Mapping[str, Sections]
"""Coefficients by device name and section."""

_KERNELS = {
    "ampere": ("flash-2", "flash-1"),
    "ada": ("flash-2", "flash-1"),
    "hopper": ("flash-3", "cudnn", "flash-2", "flash-1"),
    "blackwell": ("cudnn", "flash-2", "flash-1"),
}
_SAME_KERNEL = {"sdpa": "flash-2"}  # PyTorch's default backend is a copy of it
_SAME_FORMAT = {"mxfp8": "fp8-block"}
_WIDE = frozenset({"fp32", "tf32"})
_ALIKE: Ratio = 1.5
"""Peaks per SM further apart mean other tensor cores, as of an H20 and an H100."""


@cache
def fitted_rates() -> Rates:
    """Coefficients of all measured devices."""
    files = {
        path.stem: tomllib.loads(path.read_text("utf-8")) for path in sorted(FOLDER.glob("*.toml"))
    }
    return {
        name: {key: table for key, table in file.items() if key != "format"}
        for name, file in files.items()
    }


def hardware_profile(
    profile: Profile, device: Device, precision: str = "bf16", attention: str = ""
) -> Profile:
    """A profile with the device's `hardware_fields` in place of its own."""
    return with_fields(profile, hardware_fields(device, precision, attention))


def with_fields(profile: Profile, fields: Mapping[str, Any]) -> Profile:
    """A profile with other fields; a link's fits replace all its earlier protocols."""
    links = dict(fields.get("links", {}))
    kept = {n: fit for n, fit in profile.links.items() if n.split(".")[0] not in links}
    return replace(profile, **{**fields, "links": links | kept})


def hardware_fields(
    device: Device, precision: str = "bf16", attention: str = "", rates: Rates | None = None
) -> dict[str, Any]:
    """Fields of `Profile` that microbenchmarks determine, if any do.

    Args:
        device: of the catalogue or of a user's file.
        precision: of the plan; no GEMM was measured in fp32 or tf32.
        attention: kernel; the device's fastest if it is empty or cannot run there.
        rates: in place of the built-in ones, such as while they are fitted.
    """
    rates = fitted_rates() if rates is None else rates
    donors = _donors(device, rates)
    fields: dict[str, Any] = {}
    if links := _section("links", donors, rates, is_whole=True):
        fields["links"] = {
            name: LinkFit(**{**fit, "algorithms": tuple(fit.get("algorithms", ()))})
            for name, fit in links.items()
        }
    if precision in _WIDE:
        return fields
    for name in ("elementwise", "grouped", _SAME_FORMAT.get(precision, precision)):
        fields |= _section(name, donors, rates)
    if not (gemm := _section("gemm", donors, rates)):
        return fields
    sustained = _sustained(device, rates)
    fields |= gemm | {"sustained_efficiency": sustained, "bf16_efficiency": 0.0}
    kernels = attention_kernels(device)
    kernel = _SAME_KERNEL.get(attention, attention)
    kernel = kernel if kernel in kernels else kernels[0]
    if donor := _nearest(kernel, donors, rates):
        fields |= _section(kernel, donors, rates)
        # The power limit slows attention as it slows GEMMs.
        fields["attention_sustained"] *= sustained / _sustained(donor, rates)
        if donor.architecture != device.architecture:
            # A kernel written for older tensor cores gains nothing from newer ones.
            share = min(_peak(donor) / _peak(device), 1.0)
            fields["attention_efficiency"] *= share
            fields["attention_sustained"] *= share
    return fields


def attention_kernels(device: Device) -> tuple[str, ...]:
    """Attention kernels that have coefficients on a device, the fastest first."""
    return _KERNELS.get(device.architecture, ())


def measured_on(device: Device) -> str:
    """Name of the device whose GEMM timings price this one; empty if there is none."""
    rates = fitted_rates()
    donor = _nearest("gemm", _donors(device, rates), rates)
    return donor.name if donor else ""


def _donors(device: Device, rates: Rates) -> list[Device]:
    """Measured devices, the most similar first."""
    if device.architecture not in _KERNELS or not _peak(device):
        return []

    def distance(other: Device) -> tuple[bool, bool, float, float]:
        apart = _peak(device) / _peak(other)
        if device.num_units and other.num_units:
            apart *= other.num_units / device.num_units
        apart = max(apart, 1 / apart)
        is_alike = other.architecture == device.architecture and apart < _ALIKE
        memory = abs(math.log(device.memory_bandwidth / other.memory_bandwidth))
        return other.name != device.name, not is_alike, round(apart, 2), memory

    return sorted(map(catalogue.device, rates), key=distance)


def _nearest(section: str, donors: list[Device], rates: Rates) -> Device | None:
    return next((each for each in donors if section in rates[each.name]), None)


def _section(
    name: str, donors: list[Device], rates: Rates, *, is_whole: bool = False
) -> dict[str, Any]:
    """Each key of a section from the nearest donor with it, or all from one donor."""
    found = [rates[each.name][name] for each in donors if name in rates[each.name]]
    nearest_last = found[:1] if is_whole else reversed(found)
    return {key: value for table in nearest_last for key, value in table.items() if key != "source"}


def _peak(device: Device) -> FlopPerSecond:
    """Dense rate in 16 bits; 0 for a device without such a format [FLOP/s]."""
    return device.peak.get("bf16") or device.peak.get("fp16", 0.0)


def _sustained(device: Device, rates: Rates) -> Ratio:
    """Share of peak at which long GEMMs go on, scaled to the device's power limit [1].

    Dynamic power grows with the cube of the clock, as voltage follows frequency.
    """
    donor = _nearest("gemm", _donors(device, rates), rates)
    assert donor is not None
    measured: Ratio = rates[donor.name]["gemm"]["sustained_efficiency"]
    if not device.power or not donor.power:
        return measured
    clock = math.cbrt(device.power / _peak(device) / (donor.power / _peak(donor)))
    return min(measured * clock, 1.0)
