"""A convolution on the first tensor cores, those of V100 and T4.

Their kernels bring numbers through registers, and hide that behind products only in
part; later devices copy beside them. The form, and how many channels are multiplied at
once, were read off DeepBench's convolutions in fp16 on a V100, with channels last
(cuDNN 7.6.2).
"""

from __future__ import annotations

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.cost_models.convolutions.rates import ConvRates, num_filter_taps
from rehearsal.simulator.cost_models.formulas.compute import best_gemm_time, memory_time
from rehearsal.simulator.cost_models.formulas.elementwise import ceil
from rehearsal.topologies.units import Bytes, Count, Seconds

_CHANNEL_ALIGNMENT_BYTES: Bytes = 64.0
"""Channels of one place are multiplied so many bytes at a time.

In fp16, maps of 8 and 16 channels take as long as if they had 32.
"""

_WGRAD_ACCUMULATOR_BYTES: Bytes = 4.0  # per element of a partial weight gradient


def _volta_conv_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return √(P² + M²) for GEMM time P and memory time M on V100 and T4.

    These tensor-core kernels load through registers, which overlaps only partly with the math;
    later GPUs copy asynchronously. The formula and the channel alignment were read off DeepBench's
    channels-last fp16 convolutions on a V100 (cuDNN 7.6.2).
    """
    if shape.direction == "input":
        gemm_time = _volta_dgrad_time(kernel, shape, rates)
    else:
        gemm_time = _volta_split_k_time(kernel, shape, rates)
    transfer_time = memory_time(kernel.bytes_accessed, rates.bandwidth)
    time: Seconds = (gemm_time**2 + transfer_time**2) ** 0.5
    return time


def _volta_split_k_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the GEMM time of the forward pass or wgrad, which may use split-K."""
    channels = num_filter_taps(shape) * _padded_channels(shape.channels_in, shape)
    is_forward = shape.direction == "forward"
    return best_gemm_time(
        kernel.rows if is_forward else channels,
        kernel.columns,
        channels if is_forward else kernel.inner,
        1,
        size=0.0 * kernel.bytes_accessed,
        num_units=rates.num_sms,
        rate=rates.gemm_rate,
        bandwidth=rates.bandwidth,
        output_bytes=(shape.dtype_bytes if is_forward else _WGRAD_ACCUMULATOR_BYTES)
        * kernel.rows
        * kernel.columns,
    )


def _volta_dgrad_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the dgrad time, including a kernel that flips the filters.

    With a stride, each phase of the input pixels meets different filter taps and is a separate
    GEMM. None of these uses split-K.
    """
    num_phases = min(shape.stride, shape.kernel_size[0]) * min(shape.stride, shape.kernel_size[1])
    num_input_pixels = shape.samples * shape.input_elements / shape.channels_in
    gemm_time = best_gemm_time(
        num_input_pixels / shape.stride**2,
        shape.channels_in,
        num_filter_taps(shape) / num_phases * _padded_channels(shape.channels_out, shape),
        num_phases,
        size=0.0 * kernel.bytes_accessed,
        num_units=rates.num_sms,
        rate=rates.gemm_rate,
        bandwidth=rates.bandwidth,
        split_k_factors=(1,),
    )
    filter_bytes = (
        shape.dtype_bytes * num_filter_taps(shape) * shape.channels_in * shape.channels_out
    )
    flip_time = rates.kernel_time + memory_time(2 * filter_bytes, rates.bandwidth)
    return gemm_time + flip_time


def _padded_channels(channels: Count, shape: ConvShape) -> Count:
    alignment = _CHANNEL_ALIGNMENT_BYTES / shape.dtype_bytes
    return alignment * ceil(channels / alignment)
