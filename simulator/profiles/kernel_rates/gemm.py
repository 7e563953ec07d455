"""Measured rates of dense GEMMs."""

from __future__ import annotations

import math
from typing import Any

from rehearsal.simulator.profiles.kernel_rates.references import (
    KernelRates,
    has_cut_down_tensor_cores,
    load_kernel_rates,
    measured_vendor,
    merge_section,
    nearest_with_section,
    peak_16_bit,
    reference_devices,
)
from rehearsal.topologies.hardware import Device
from rehearsal.units import Ratio

FP32_SECTION = "gemm-fp32"
_POWER_CREDIT: Ratio = 0.5
"""The `power_credit` of a throttling GPU within a step.

In a trace of Wan 2.1 on an H100, 32256 x 8960 @ 8960 x 1536 takes 1.12 ms, where the sustained
rate gives 1.25 ms and its memory traffic 0.24 ms (AMD-AGI/TraceLens @171dd747).
"""
_UNFUSED_POWER_CREDIT: Ratio = 0.85
"""The same between unfused kernels, which leave more of the power unused.

It is fitted to the five jobs of `calibration/gpu_jobs` that ran both eagerly and compiled. The same
GEMMs were up to 6 % faster in the eager ones.
"""
_THROTTLING_ARCHITECTURES = frozenset({"hopper", "blackwell", "cdna-2", "cdna-3", "cdna-4"})


def gemm_fields(device: Device, precision: str, rates: KernelRates) -> dict[str, Any]:
    """Return the `Profile` fields of a device's dense GEMMs, or none if they were not measured.

    TF32 reaches the same fraction of its peak as bf16, so it has no coefficients of its own.
    """
    references = reference_devices(device, rates)
    fields = merge_section("gemm", references, rates)
    if not fields:
        return {}
    fields |= {"sustained_efficiency": sustained_efficiency(device, rates), "bf16_efficiency": 0.0}
    if "gemm" not in rates.get(device.name, {}):
        # GeForce cards run above their data sheet's clock, which says nothing about other cards.
        fields["matrix_efficiency"] = min(fields["matrix_efficiency"], 1.0)
    if device.architecture == "ampere":
        # Not timed on Ampere, where BigScience's head-size trials point to the CUDA cores.
        fields.pop("unaligned_slowdown", None)
    fp32_fields = merge_section(FP32_SECTION, references, rates)
    if precision == "fp32":
        return fields | fp32_fields if fp32_fields else {}
    if device.peak.get(precision) == device.peak.get("fp32"):
        fields["vector_efficiency"] = 1.0  # TF32 on GeForce: the same peak, but on tensor cores
    elif fp32_fields:
        fields["vector_efficiency"] = fp32_fields["matrix_efficiency"] / fields["matrix_efficiency"]
    # Kernels for formats below 16 bits are written for one architecture.
    references.sort(key=lambda reference: reference.architecture != device.architecture)
    return fields | merge_section(_low_precision_section(device, precision), references, rates)


def _low_precision_section(device: Device, precision: str) -> str:
    """Return the section of a format; MXFP8 takes that of the kernels most like its own.

    Blackwell's block-scaled kernels use the MX instructions. Those timed on CDNA 4 scale in
    software, whereas its MX instructions run at the rate of plain FP8.
    """
    if precision != "mxfp8":
        return precision
    return "fp8" if measured_vendor(device) == "amd" else "fp8-block"


def is_power_limited(device: Device) -> bool:
    """Return whether a GPU's clock within a step depends on its power limit and its cooling.

    Tensor cores that are cut down draw too little power for that.
    """
    is_throttling = device.architecture in _THROTTLING_ARCHITECTURES
    return is_throttling and not has_cut_down_tensor_cores(device)


def select_power_credit(device: Device, *, is_unfused: bool) -> Ratio:
    """Return the `power_credit` of a power-limited GPU.

    Faster memory moves the same bytes with no more energy, so it cannot slow a GEMM down. GPUs with
    the same processor therefore gain the same time as the one whose GEMMs were measured.
    """
    credit = _UNFUSED_POWER_CREDIT if is_unfused else _POWER_CREDIT
    rates = load_kernel_rates()
    reference = nearest_with_section("gemm", reference_devices(device, rates), rates)
    if reference is None or reference.architecture != device.architecture:
        return credit
    return credit * device.memory_bandwidth / reference.memory_bandwidth


def gemm_reference_device(device: Device) -> str:
    """Return the name of the device whose GEMM timings apply, or an empty string."""
    rates = load_kernel_rates()
    reference = nearest_with_section("gemm", reference_devices(device, rates), rates)
    return reference.name if reference and not device.extrapolated else ""


def sustained_efficiency(device: Device, rates: KernelRates) -> Ratio:
    """Return the fraction of peak that long GEMMs sustain at the device's power limit.

    The value of the most similar measured device is scaled by the cube root of the ratio of their
    watts per peak FLOP/s, because power grows with the cube of the clock.
    """
    reference = nearest_with_section("gemm", reference_devices(device, rates), rates)
    assert reference is not None
    measured: Ratio = rates[reference.name]["gemm"]["sustained_efficiency"]
    if not device.power or not reference.power:
        return measured
    clock_ratio = math.cbrt(
        device.power / peak_16_bit(device) / (reference.power / peak_16_bit(reference))
    )
    return min(measured * clock_ratio, max(measured, 1.0))
