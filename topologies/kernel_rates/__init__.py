"""Kernel and NVLink rates from microbenchmarks, as fields of a calibration profile.

Each TOML file in this directory holds the coefficients of one measured device, in SI units. The
microbenchmark fit in `calibration` writes them. A section covers one kind of kernel, and its keys
are fields of `Profile`. A device takes each section from the most similar measured device that has
it, its reference device.

Limits: kernels were timed in isolation, so their slowdown within a step is not included. Only
NVIDIA GPUs since Ampere were measured. Other devices keep their profile's constants.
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

KERNEL_RATES_DIR = Path(__file__).parent
FORMAT_VERSION = 1

RateSections = Mapping[str, Mapping[str, Any]]
KernelRates = Mapping[str, RateSections]
"""Coefficients by device name and section."""

_ATTENTION_KERNELS = {
    "ampere": ("flash-2", "flash-1"),
    "ada": ("flash-2", "flash-1"),
    "hopper": ("flash-3", "cudnn", "flash-2", "flash-1"),
    "blackwell": ("cudnn", "flash-2", "flash-1"),
}
_KERNEL_ALIASES = {"sdpa": "flash-2"}  # PyTorch's default backend is a copy of it
_PRECISION_ALIASES = {"mxfp8": "fp8-block"}
_32_BIT_PRECISIONS = frozenset({"fp32", "tf32"})
_MAX_SIMILAR_PEAK_RATIO: Ratio = 1.5
"""A larger ratio of peaks per SM implies different tensor cores, as in an H20 and an H100."""


@cache
def load_kernel_rates() -> KernelRates:
    """Load the kernel and link coefficients of all microbenchmarked devices."""
    files = {
        path.stem: tomllib.loads(path.read_text("utf-8"))
        for path in sorted(KERNEL_RATES_DIR.glob("*.toml"))
    }
    return {
        name: {
            section_name: coefficients
            for section_name, coefficients in file.items()
            if section_name != "format"
        }
        for name, file in files.items()
    }


def replace_profile_fields(profile: Profile, fields: Mapping[str, Any]) -> Profile:
    """Return a calibration profile with new `fields`, replacing each link's fits as a whole."""
    links = dict(fields.get("links", {}))
    unchanged_links = {
        name: fit for name, fit in profile.links.items() if name.split(".")[0] not in links
    }
    return replace(profile, **{**fields, "links": links | unchanged_links})


def microbenchmark_profile_fields(
    device: Device, precision: str = "bf16", attention: str = "", rates: KernelRates | None = None
) -> dict[str, Any]:
    """Return the `Profile` fields that microbenchmarks determine for a device.

    Args:
        precision: The plan's precision. No GEMMs were measured in fp32 or tf32.
        attention: Attention kernel. If empty or unsupported, the device's fastest.
        rates: Replaces the built-in coefficients, for example during a fit.
    """
    rates = load_kernel_rates() if rates is None else rates
    references = _reference_devices(device, rates)
    fields: dict[str, Any] = {}
    if links := _merge_section("links", references, rates, nearest_only=True):
        fields["links"] = {
            name: LinkFit(**{**fit, "algorithms": tuple(fit.get("algorithms", ()))})
            for name, fit in links.items()
        }
    if precision in _32_BIT_PRECISIONS:
        return fields
    for name in ("elementwise", "grouped", _PRECISION_ALIASES.get(precision, precision)):
        fields |= _merge_section(name, references, rates)
    if not (gemm := _merge_section("gemm", references, rates)):
        return fields
    sustained = _sustained_efficiency(device, rates)
    fields |= gemm | {"sustained_efficiency": sustained, "bf16_efficiency": 0.0}
    kernels = attention_kernels(device)
    kernel = _KERNEL_ALIASES.get(attention, attention)
    kernel = kernel if kernel in kernels else kernels[0]
    if reference := _nearest_with_section(kernel, references, rates):
        fields |= _merge_section(kernel, references, rates)
        # The power limit slows attention as it slows GEMMs.
        fields["attention_sustained"] *= sustained / _sustained_efficiency(reference, rates)
        if reference.architecture != device.architecture:
            # A kernel written for older tensor cores gains nothing from newer ones.
            peak_ratio = min(_peak_16_bit(reference) / _peak_16_bit(device), 1.0)
            fields["attention_efficiency"] *= peak_ratio
            fields["attention_sustained"] *= peak_ratio
    return fields


def attention_kernels(device: Device) -> tuple[str, ...]:
    """Return the attention kernels benchmarked for a device's architecture, fastest first."""
    return _ATTENTION_KERNELS.get(device.architecture, ())


def gemm_reference_device(device: Device) -> str:
    """Return the name of the device whose GEMM timings apply, or an empty string."""
    rates = load_kernel_rates()
    reference = _nearest_with_section("gemm", _reference_devices(device, rates), rates)
    return reference.name if reference else ""


def _reference_devices(device: Device, rates: KernelRates) -> list[Device]:
    """Return the microbenchmarked devices, sorted by similarity to `device`."""
    if device.architecture not in _ATTENTION_KERNELS or not _peak_16_bit(device):
        return []

    def dissimilarity(other: Device) -> tuple[bool, bool, float, float]:
        peak_ratio = _peak_16_bit(device) / _peak_16_bit(other)
        if device.num_units and other.num_units:
            peak_ratio *= other.num_units / device.num_units
        peak_ratio = max(peak_ratio, 1 / peak_ratio)
        is_similar = (
            other.architecture == device.architecture and peak_ratio < _MAX_SIMILAR_PEAK_RATIO
        )
        bandwidth_distance = abs(math.log(device.memory_bandwidth / other.memory_bandwidth))
        return other.name != device.name, not is_similar, round(peak_ratio, 2), bandwidth_distance

    return sorted(map(catalogue.get_device, rates), key=dissimilarity)


def _nearest_with_section(
    section: str, references: list[Device], rates: KernelRates
) -> Device | None:
    return next((candidate for candidate in references if section in rates[candidate.name]), None)


def _merge_section(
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


def _peak_16_bit(device: Device) -> FlopPerSecond:
    """Return the dense 16-bit FLOP/s, or 0 if the device has no such format."""
    return device.peak.get("bf16") or device.peak.get("fp16", 0.0)


def _sustained_efficiency(device: Device, rates: KernelRates) -> Ratio:
    """Return the fraction of peak that long GEMMs sustain at the device's power limit.

    The value of the most similar measured device is scaled by the cube root of the ratio of their
    watts per peak FLOP/s, because power grows with the cube of the clock.
    """
    reference = _nearest_with_section("gemm", _reference_devices(device, rates), rates)
    assert reference is not None
    measured: Ratio = rates[reference.name]["gemm"]["sustained_efficiency"]
    if not device.power or not reference.power:
        return measured
    clock_ratio = math.cbrt(
        device.power / _peak_16_bit(device) / (reference.power / _peak_16_bit(reference))
    )
    return min(measured * clock_ratio, 1.0)
