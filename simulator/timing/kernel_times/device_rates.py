"""The FLOP rates and memory bandwidths that a device achieves."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property

from rehearsal.simulator.algorithms.convolutions.rates import ConvRates
from rehearsal.simulator.formulas.scalar_or_array import where
from rehearsal.simulator.profiles.kernel_rates.references import measured_vendor, with_architecture
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.topologies.hardware import Device
from rehearsal.units import (
    BytesPerSecond,
    Count,
    FlopPerSecond,
    PerSecond,
    Ratio,
)

_EXPONENTIALS_PER_SM_CYCLE = 16
_HALF2_PACKING = 2  # 16-bit values that an fp32 lane may process at once
_FIRST_TENSOR_CORE_ARCHS = frozenset({"volta", "turing"})
_ARCHS_WITH_64_FP32_LANES = _FIRST_TENSOR_CORE_ARCHS | {"cdna-2"}  # 64 fp32 lanes per SM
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
        if self.uses_cuda_cores:
            return profile.matrix_efficiency * profile.vector_efficiency
        return profile.matrix_efficiency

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
    def small_tile_efficiency(self) -> Ratio:
        """The relative rate of the narrow GEMM tiles that only CUDA cores have; 0 without them.

        They were last measured on V100. GPUs with TF32 are assumed to have kept them.
        """
        if not self.uses_cuda_cores:
            return 0.0
        measured = self.profile.small_tiles
        if "tf32" not in self.device.peak:
            return measured
        return where(measured > 0, measured, load_profile("v100").small_tiles)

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
        device = with_architecture(self.device)
        fp32_peak = self.device.peak.get("fp32", math.inf)
        is_ga100 = device.architecture == "ampere" and (
            device.peak.get("fp16", 0.0) > _GA100_MIN_FP16_RATIO * fp32_peak
        )
        num_fp32_lanes = 64 if is_ga100 or device.architecture in _ARCHS_WITH_64_FP32_LANES else 128
        return _EXPONENTIALS_PER_SM_CYCLE * fp32_peak / (2 * num_fp32_lanes)

    @cached_property
    def sm_cycle_rate(self) -> PerSecond:
        """The clock cycles per second, summed over the SMs."""
        return self.exp_rate / _EXPONENTIALS_PER_SM_CYCLE

    @cached_property
    def is_channels_last(self) -> bool:
        """Whether feature maps are channels-last, as they are by default except in TF32."""
        if self.profile.has_channels_last is None:
            return self.peak_flops != self.device.peak.get("tf32")
        return self.profile.has_channels_last

    @cached_property
    def convolution_rates(self) -> ConvRates:
        """The FLOP rates and memory bandwidth that the device achieves on convolutions."""
        profile = self.profile
        device = with_architecture(self.device)
        uses_cuda_cores = self.uses_cuda_cores
        is_channels_last = self.is_channels_last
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
        is_miopen = measured_vendor(device) == "amd"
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
            has_few_channel_kernels=uses_cuda_cores or has_image_kernels or is_miopen,
            is_volta_or_turing=not uses_cuda_cores and is_first_generation,
            is_miopen=is_miopen,
            has_depthwise_kernels=is_channels_last,
        )
