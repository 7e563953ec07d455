"""Measured rates of grouped GEMMs, by implementation.

Limits: on NVIDIA GPUs, Triton was measured only on an H100. Others inherit its rate relative to
dense GEMMs, which is probably too low on Ampere and GeForce.
"""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.profiles.kernel_rates.references import (
    KernelRates,
    load_kernel_rates,
    merge_section,
    nearest_with_section,
    reference_devices,
)
from rehearsal.topologies.hardware import Device


def grouped_section(grouped_gemm: str) -> str:
    """Return the section of the rates file that holds an implementation's coefficients."""
    return f"grouped-{grouped_gemm}"


def grouped_source(device: Device, grouped_gemm: str) -> str:
    """Return the device and the benchmarks behind an implementation's rates, or an empty string."""
    rates = load_kernel_rates()
    section = grouped_section(grouped_gemm)
    reference = nearest_with_section(section, reference_devices(device, rates), rates)
    return (
        f"measured on {reference.name}: {rates[reference.name][section]['source']}"
        if reference
        else ""
    )


def grouped_fields(device: Device, grouped_gemm: str, rates: KernelRates) -> dict[str, Any]:
    """Return the `Profile` fields of a grouped GEMM implementation.

    The fused kernels of inference libraries supply what was not measured for the implementation.
    """
    references = reference_devices(device, rates)
    fused_fields = merge_section("grouped", references, rates)
    return fused_fields | merge_section(grouped_section(grouped_gemm), references, rates)
