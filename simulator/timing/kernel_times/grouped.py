"""Device time of the grouped GEMMs of experts, by implementation.

One kernel for all experts, and Transformer Engine's cuBLAS calls on four streams, follow
`grouped_gemm_time` with measured coefficients. A loop runs dense GEMMs one after another.

Assumes: the coefficients, measured in bf16, also hold below 16 bits.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.formulas.kernel_time import memory_time
from rehearsal.simulator.formulas.scalar_or_array import where
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.kernel_times.gemm import gemm_kernel_time
from rehearsal.units import Bytes, Seconds

SEQUENTIAL_KERNELS = frozenset({"loop", "stacked-loop", "torch-fallback"})
"""The implementations that run one dense GEMM after another."""
_STACKED_GRADIENT_BYTES: Bytes = 8.0
"""Per 16-bit weight: autograd fills a tensor with zeros (2) and adds it to the gradient (6)."""


def expert_gemm_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return the device time of one GEMM of all local experts, without the first launch."""
    implementation = device_rates.profile.moe.grouped_gemm
    if implementation == "stacked-loop" and kernel.expert_direction == "weight":
        return _sequential_time(kernel, device_rates) + _stacking_time(kernel, device_rates)
    if implementation in SEQUENTIAL_KERNELS:
        return _sequential_time(kernel, device_rates)
    time = _concurrent_time(kernel, device_rates)
    if implementation == "transformer-engine":
        # With one local expert it makes the cuBLAS call of a dense layer.
        return where(kernel.batch > 1, time, _sequential_time(kernel, device_rates))
    return time


def _concurrent_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    profile = device_rates.profile
    time = gemm_kernel_time(kernel, device_rates)
    if kernel.expert_direction == "forward":
        return time + kernel.batch * profile.grouped_forward_time
    return time / profile.grouped_backward + kernel.batch * profile.grouped_backward_time


def _sequential_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    num_experts = kernel.batch
    dense_gemm = replace(
        kernel,
        kind="matrix",
        batch=1,
        flop=kernel.flop / num_experts,
        bytes_accessed=kernel.bytes_accessed / num_experts,
    )
    launch_time = (num_experts - 1) * device_rates.profile.kernel_time
    return launch_time + num_experts * gemm_kernel_time(dense_gemm, device_rates)


def _stacking_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return the time to pad each expert's weight gradient to the whole stack and add it."""
    num_weights = kernel.batch * kernel.rows * kernel.columns
    return memory_time(kernel.batch * num_weights * _STACKED_GRADIENT_BYTES, device_rates.bandwidth)
