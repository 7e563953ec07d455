"""Analytical kernel times, one formula per kind of kernel; measurements take precedence."""

from __future__ import annotations

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.algorithms.convolutions.algorithm_selection import conv_time
from rehearsal.simulator.formulas.kernel_time import (
    roofline_time,
)
from rehearsal.simulator.timing.kernel_times.attention import fused_attention_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.kernel_times.gemm import gemm_kernel_time
from rehearsal.simulator.timing.kernel_times.grouped import expert_gemm_time
from rehearsal.simulator.timing.kernel_times.memory_bound import memory_bound_time
from rehearsal.simulator.timing.kernel_times.scan import SCAN_RATES, scan_time
from rehearsal.units import (
    Seconds,
)

_GEMM_KINDS = frozenset({"matrix", "grouped", "attention"})


def analytical_kernel_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return a kernel's device time from its cost formula, including launch overhead."""
    profile = device_rates.profile
    if kernel.conv_shape and kernel.kind in _GEMM_KINDS:
        return conv_time(kernel, device_rates.convolution_rates, profile.convolutions)
    launch_time = kernel.launches * profile.kernel_time
    if kernel.attention:
        return launch_time + fused_attention_time(kernel, kernel.attention, device_rates)
    if kernel.scan and not device_rates.device.is_cpu:
        return launch_time + scan_time(kernel, device_rates, SCAN_RATES[kernel.scan])
    if kernel.expert_direction:
        return launch_time + expert_gemm_time(kernel, device_rates)
    if kernel.kind in _GEMM_KINDS and not kernel.is_fp32:
        return launch_time + gemm_kernel_time(kernel, device_rates)
    if kernel.kind == "local" or kernel.is_fp32:
        plan_rate = device_rates.gemm_efficiency * device_rates.peak_flops
        rate = device_rates.fp32_gemm_rate if kernel.is_fp32 else plan_rate
        return launch_time + roofline_time(
            kernel.flop, kernel.bytes_accessed, rate=rate, bandwidth=device_rates.bandwidth
        )
    return launch_time + memory_bound_time(kernel, device_rates)
