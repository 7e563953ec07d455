"""Analytical kernel times, one formula per kind of kernel; measurements take precedence."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache

from rehearsal.models.kernel_work import AttentionWork, KernelWork
from rehearsal.simulator.cost_models.convolutions.algorithm_selection import conv_time
from rehearsal.simulator.cost_models.convolutions.rates import ConvRates
from rehearsal.simulator.cost_models.formulas.attention import attention_time
from rehearsal.simulator.cost_models.formulas.kernel_time import (
    best_gemm_time,
    grouped_gemm_time,
    memory_time,
    roofline_time,
)
from rehearsal.simulator.cost_models.formulas.scalar_or_array import maximum, minimum, where
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import (
    BytesPerSecond,
    Count,
    FlopPerSecond,
    PerSecond,
    Ratio,
    Seconds,
)

_GEMM_KINDS = frozenset({"matrix", "grouped", "attention"})
_HALF2_PACKING = 2  # 16-bit values that an fp32 lane may process at once
_FIRST_TENSOR_CORE_ARCHS = frozenset({"volta", "turing"})
_ARCHS_WITH_64_FP32_LANES = _FIRST_TENSOR_CORE_ARCHS | {"cdna-2"}  # 64 fp32 lanes per SM
_ALIGNMENT_ELEMENTS = 8  # 2-byte elements in one 16 B tensor-core load
_GA100_MIN_FP16_RATIO = 8  # fp16 / fp32 peak is 16 on GA100 and 4 on other Ampere GPUs


@dataclass(frozen=True, eq=False)
class DeviceRates:
    """The FLOP rates and memory bandwidths that a device achieves in a plan's dtype.

    Fields:
        peak_flops: Dense peak of the plan's dtype.
        low_precision_peak_flops: Dense peak of GEMMs with quantized inputs, such as FP8.
    """

    device: Device
    profile: Profile
    peak_flops: FlopPerSecond
    low_precision_peak_flops: FlopPerSecond

    @cached_property
    def bandwidth(self) -> BytesPerSecond:
        """The memory bandwidth that large non-GEMM kernels achieve."""
        return self.profile.memory_efficiency * self.device.memory_bandwidth

    @cached_property
    def feature_map_bandwidth(self) -> BytesPerSecond:
        """The memory bandwidth that kernels over feature maps achieve."""
        efficiency = self.profile.maps_efficiency or self.profile.memory_efficiency
        return efficiency * self.device.memory_bandwidth

    @cached_property
    def num_sms(self) -> Count:
        """The number of SMs, or 1 for a device without any."""
        return max(self.device.num_units, 1)

    @cached_property
    def gemm_efficiency(self) -> Ratio:
        """The fraction of the dtype's peak that large GEMMs achieve."""
        profile = self.profile
        # The exponent is a bool: the second factor applies only without tensor cores.
        return profile.matrix_efficiency * (profile.vector_efficiency**self.uses_cuda_cores)

    @cached_property
    def uses_cuda_cores(self) -> bool:
        """Whether GEMMs in the plan's dtype run without tensor cores.

        Twice the fp32 peak can mean GeForce tensor cores or packed fp16 on CUDA cores. It counts as
        tensor cores only if the device lists a tf32 peak.
        """
        peaks = self.device.peak
        packing = 1 if "tf32" in peaks else _HALF2_PACKING
        return self.peak_flops <= packing * peaks.get("fp32", 0.0)

    @cached_property
    def _has_tensor_cores(self) -> bool:
        """Whether any dtype is faster than the CUDA cores allow."""
        peaks = self.device.peak
        return "tf32" in peaks or max(peaks.values()) > _HALF2_PACKING * peaks.get("fp32", 0.0)

    @cached_property
    def fp32_gemm_rate(self) -> FlopPerSecond:
        """The rate of large GEMMs without tensor cores."""
        efficiency = self.profile.matrix_efficiency * self.profile.vector_efficiency
        return efficiency * self.device.peak.get("fp32", self.peak_flops)

    @cached_property
    def exp_rate(self) -> PerSecond:
        """The exponentials per second of all special function units.

        The rate follows from the fp32 peak: an SM has 16 such units, and 64 fp32 lanes (128 after
        the A100) that each do 2 FLOP per cycle. It is infinite if the device lists no fp32 peak.

        Source: NVIDIA, CUDA C++ Programming Guide, throughput of native arithmetic.
        """
        device, fp32_peak = self.device, self.device.peak.get("fp32", math.inf)
        is_ga100 = device.architecture == "ampere" and (
            device.peak.get("fp16", 0.0) > _GA100_MIN_FP16_RATIO * fp32_peak
        )
        num_fp32_lanes = 64 if is_ga100 or device.architecture in _ARCHS_WITH_64_FP32_LANES else 128
        return 16 * fp32_peak / (2 * num_fp32_lanes)

    @cached_property
    def convolution_rates(self) -> ConvRates:
        """The FLOP rates and memory bandwidth that the device achieves on convolutions."""
        profile, device, uses_cuda_cores = self.profile, self.device, self.uses_cuda_cores
        is_channels_last = profile.has_channels_last
        if is_channels_last is None:
            is_channels_last = self.peak_flops != device.peak.get("tf32")
        fp32_peak = device.peak.get("fp32", self.peak_flops)
        conv_efficiency = fp32_efficiency = profile.convolution_efficiency
        if self._has_tensor_cores:
            fp32_efficiency = profile.vector_convolutions
        if uses_cuda_cores:
            conv_efficiency = fp32_efficiency
        is_conv_calibrated = uses_cuda_cores and profile.convolution_time > 0
        is_packed = is_conv_calibrated and self.peak_flops > fp32_peak
        has_image_kernels = is_channels_last and profile.has_image_kernels
        is_first_generation = device.architecture in _FIRST_TENSOR_CORE_ARCHS
        return ConvRates(
            num_sms=self.num_sms,
            gemm_rate=(conv_efficiency or self.gemm_efficiency) * self.peak_flops,
            fp32_rate=fp32_efficiency * fp32_peak if fp32_efficiency else self.fp32_gemm_rate,
            bandwidth=self.feature_map_bandwidth,
            kernel_time=profile.convolution_time if is_conv_calibrated else profile.kernel_time,
            is_conv_calibrated=is_conv_calibrated,
            has_fp32="fp32" in device.peak,
            needs_layout_transpose=not uses_cuda_cores and not is_channels_last,
            is_pre_volta=not self._has_tensor_cores,
            tiles_per_sm=_HALF2_PACKING if is_packed else 1,
            uses_tensor_cores=not uses_cuda_cores,
            has_few_channel_kernels=uses_cuda_cores or has_image_kernels,
            is_volta_or_turing=not uses_cuda_cores and is_first_generation,
        )


def analytical_kernel_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return a kernel's device time from its cost formula, including launch overhead."""
    profile = device_rates.profile
    if kernel.conv_shape and kernel.kind in _GEMM_KINDS:
        return conv_time(kernel, device_rates.convolution_rates, profile.convolutions)
    launch_time = kernel.launches * profile.kernel_time
    if kernel.attention:
        return launch_time + _fused_attention_time(kernel, kernel.attention, device_rates)
    if kernel.kind in _GEMM_KINDS:
        return launch_time + _gemm_time(kernel, device_rates)
    if kernel.kind == "local":
        rate = device_rates.gemm_efficiency * device_rates.peak_flops
        return launch_time + roofline_time(
            kernel.flop, kernel.bytes_accessed, rate=rate, bandwidth=device_rates.bandwidth
        )
    if kernel.kind == "maps":
        return launch_time + memory_time(kernel.bytes_accessed, device_rates.feature_map_bandwidth)
    efficiency = profile.memory_efficiency
    if kernel.kind != "memory":
        is_loss = kernel.kind == "loss"
        efficiency = profile.loss_efficiency if is_loss else profile.scores_efficiency
    bandwidth = efficiency * device_rates.device.memory_bandwidth
    return launch_time + memory_time(kernel.bytes_accessed, bandwidth)


def _fused_attention_time(
    kernel: KernelWork, attention: AttentionWork, device_rates: DeviceRates
) -> Seconds:
    profile = device_rates.profile
    backward_factor = profile.attention_backward if attention.is_backward else 1.0
    forward_efficiency = profile.attention_efficiency
    sustained_efficiency = backward_factor * profile.attention_sustained
    efficiency = minimum(forward_efficiency * backward_factor, maximum(forward_efficiency, 1.0))
    return attention_time(
        kernel.rows,
        kernel.columns,
        attention.heads,
        attention.unmasked_fraction,
        flop_per_score=attention.flop,
        exps_per_score=attention.special_ops * (1 - profile.hidden_functions),
        size=attention.exposed_bytes,
        num_units=device_rates.num_sms,
        rate=efficiency * device_rates.peak_flops,
        exp_rate=backward_factor * device_rates.exp_rate,
        bandwidth=device_rates.bandwidth,
        sustained_rate=where(
            sustained_efficiency > 0, sustained_efficiency * device_rates.peak_flops, math.inf
        ),
        ramp_tiles=profile.attention_ramp,
        tail_fraction=profile.attention_tail,
    )


def _gemm_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return the time of a plain or grouped GEMM, or of sparse attention's key scoring."""
    profile = device_rates.profile
    peak_flops = device_rates.peak_flops
    if kernel.is_low_precision:
        peak_flops = device_rates.low_precision_peak_flops * profile.narrow_efficiency
    if kernel.kind == "attention":
        rate = peak_flops * profile.attention_efficiency
        attention_limit = profile.attention_sustained
        sustained_efficiency = where(attention_limit > 0, attention_limit, 1.0)
    else:
        rate = peak_flops * device_rates.gemm_efficiency
        sustained_efficiency = profile.sustained_efficiency
    if kernel.kind == "matrix":
        rate = where(_is_unaligned_bmm(kernel), device_rates.fp32_gemm_rate, rate)
    formula = grouped_gemm_time if kernel.kind == "grouped" else best_gemm_time
    dimensions = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    formula_kwargs = {
        "size": kernel.bytes_accessed,
        "num_units": device_rates.num_sms,
        "rate": rate,
        "bandwidth": device_rates.bandwidth,
        "sustained_rate": peak_flops * sustained_efficiency,
        "tile_time": profile.tile_time,
        "wave_rounding": profile.wave_rounding,
    }
    if kernel.is_low_precision:
        tile_time = profile.narrow_tile_time
        formula_kwargs["tile_time"] = where(tile_time > 0, tile_time, profile.tile_time)
        formula_kwargs["sustained_rate"] = (
            peak_flops * sustained_efficiency * profile.narrow_sustained
        )
    if kernel.kind == "grouped":
        formula_kwargs["rate"] = rate * profile.grouped_efficiency
        formula_kwargs["overlap"] = profile.grouped_overlap
    if kernel.kind == "matrix" and device_rates.uses_cuda_cores and profile.small_tiles:
        formula_kwargs["small_tiles"] = profile.small_tiles
    try:
        return _cached_formula_time(formula, *dimensions, **formula_kwargs)
    except TypeError:  # a fit passes arrays, which are unhashable
        return _call_formula(formula, *dimensions, **formula_kwargs)


def _call_formula(formula: Callable[..., Seconds], *dimensions: Count, **kwargs: float) -> float:
    return formula(*dimensions, **kwargs)


_cached_formula_time = lru_cache(maxsize=4096)(_call_formula)  # GEMMs recur across plans


def _is_unaligned_bmm(kernel: KernelWork) -> Count:
    """Return whether a batched GEMM is too unaligned for tensor cores.

    Rows start at multiples of 16 B only if their length is a multiple of eight 2-byte elements. A
    head dimension of 108, for example, is not.

    Source: NVIDIA/cutlass, issue 75 (tensor-core kernels load 128 aligned bits). That batched GEMMs
    then run at the fp32 CUDA-core rate is inferred from BigScience's head-size trials
    (chronicles-prequel.md). Libraries pad or split single GEMMs, so these are exempt.
    """
    # Products stand for `and`, because the dimensions may be arrays.
    columns, inner = kernel.columns, kernel.inner
    is_aligned = (columns % _ALIGNMENT_ELEMENTS == 0) * (inner % _ALIGNMENT_ELEMENTS == 0)
    return (kernel.batch > 1) * (1 - is_aligned)
