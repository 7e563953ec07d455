"""Load the measured rates, and find the measured devices that are most similar to a device."""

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
from rehearsal.units import FlopPerSecond, Ratio

KERNEL_RATES_DIR = Path(__file__).parent
FORMAT_VERSION = 2
COMPONENTS = ("links", "elementwise", "gemm", "attention", "grouped")
"""The rates files, each after those that its fit depends on."""
RateSections = Mapping[str, Mapping[str, Any]]
KernelRates = Mapping[str, RateSections]
"""Coefficients by device name and section."""
_VENDOR_BY_ARCHITECTURE = {
    **dict.fromkeys(("ampere", "ada", "hopper", "blackwell"), "nvidia"),
    **dict.fromkeys(("cdna-2", "cdna-3", "cdna-4"), "amd"),
}
_MAX_SIMILAR_PEAK_RATIO: Ratio = 1.5
"""A larger ratio of peaks per SM implies different tensor cores, as in an A40 and an A100."""
_MIN_FULL_TENSOR_CORE_GAIN: Ratio = 3.6
"""The 16-bit peak over the fp32 peak is 2 on GeForce, 3.4 on H20 and at least 4 on uncut GPUs."""


def read_rates_file(component: str) -> KernelRates:
    """Read the coefficients of one of `COMPONENTS`."""
    path = KERNEL_RATES_DIR / f"{component}.toml"
    rates: KernelRates = tomllib.loads(path.read_text("utf-8"))["devices"]
    return rates


@cache
def load_kernel_rates() -> KernelRates:
    """Load the kernel and link coefficients of all microbenchmarked devices."""
    rates: dict[str, dict[str, Any]] = {}
    for component in COMPONENTS:
        for device_name, sections in read_rates_file(component).items():
            rates.setdefault(device_name, {}).update(sections)
    return dict(sorted(rates.items()))


def with_architecture(device: Device) -> Device:
    """Fill in a missing architecture from a device with the same calibration profile."""
    if device.architecture or device.profile == "generic":
        return device
    devices = map(catalogue.get_builtin_device, catalogue.device_names())
    architectures = (known.architecture for known in devices if known.profile == device.profile)
    return replace(device, architecture=next(architectures, ""))


def measured_vendor(device: Device) -> str:
    """Return `nvidia` or `amd`, or an empty string if microbenchmarks do not cover the device."""
    return _VENDOR_BY_ARCHITECTURE.get(device.architecture, "") if peak_16_bit(device) else ""


def has_cut_down_tensor_cores(device: Device) -> bool:
    """Return whether a GPU's tensor cores run below the rate of its chip, as on GeForce and H20.

    The rest of the SM then keeps them busy with ease, so kernels come much closer to the peak.
    """
    return peak_16_bit(device) < _MIN_FULL_TENSOR_CORE_GAIN * device.peak.get("fp32", 0.0)


@cache
def get_devices(*names: str) -> tuple[Device, ...]:
    """Return the data sheets of the microbenchmarked devices, given the keys of their rates."""
    return tuple(map(catalogue.get_builtin_device, names))


def reference_devices(device: Device, rates: KernelRates) -> list[Device]:
    """Return the microbenchmarked devices of the same vendor, sorted by similarity to `device`."""
    vendor = measured_vendor(device)
    if not vendor:
        return []

    def dissimilarity(other: Device) -> tuple[bool, bool, bool, float, float]:
        peak_ratio = peak_16_bit(device) / peak_16_bit(other)
        if device.num_units and other.num_units:
            peak_ratio *= other.num_units / device.num_units
        peak_ratio = max(peak_ratio, 1 / peak_ratio)
        is_similar = (
            other.architecture == device.architecture and peak_ratio < _MAX_SIMILAR_PEAK_RATIO
        )
        return (
            other.name != device.name,
            has_cut_down_tensor_cores(other) != has_cut_down_tensor_cores(device),
            not is_similar,
            round(peak_ratio, 2),
            abs(math.log(device.memory_bandwidth / other.memory_bandwidth)),
        )

    same_vendor = (other for other in get_devices(*rates) if measured_vendor(other) == vendor)
    return sorted(same_vendor, key=dissimilarity)


def nearest_with_section(
    section: str, references: list[Device], rates: KernelRates
) -> Device | None:
    """Return the most similar device that has a section, if any."""
    return next((candidate for candidate in references if section in rates[candidate.name]), None)


def merge_section(
    name: str, references: list[Device], rates: KernelRates, *, nearest_only: bool = False
) -> dict[str, Any]:
    """Return one section's coefficients, each from the most similar device that has it."""
    device_sections = [
        rates[candidate.name][name] for candidate in references if name in rates[candidate.name]
    ]
    nearest_last = device_sections[:1] if nearest_only else reversed(device_sections)
    return {
        key: value
        for coefficients in nearest_last
        for key, value in coefficients.items()
        if key != "source"
    }


def peak_16_bit(device: Device) -> FlopPerSecond:
    """Return the dense 16-bit FLOP/s, or 0 if the device has no such format."""
    return device.peak.get("bf16") or device.peak.get("fp16", 0.0)
