"""Time, traffic and workspace of implicit-GEMM, im2col and direct convolutions."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.cost_models.convolutions.cuda_cores import cuda_core_conv_time
from rehearsal.simulator.cost_models.convolutions.rates import (
    ConvEstimate,
    ConvRates,
    num_filter_taps,
    num_output_pixels,
)
from rehearsal.simulator.cost_models.formulas.compute import (
    best_gemm_time,
    memory_time,
    roofline_time,
    tiled_gemm_time,
)
from rehearsal.simulator.cost_models.formulas.convolution import im2col_bytes
from rehearsal.simulator.cost_models.formulas.elementwise import ceil, maximum, minimum
from rehearsal.topologies.units import Bytes, Count, Seconds

# Rows, columns and relative efficiency of the tile for few channels. The shape is from the names of
# cuDNN's kernels (from memory); the efficiency is assumed to be that of the next larger tile.
NARROW_TILE = (128, 32, 0.6)

_VECTOR_LOAD_BYTES: Bytes = 16.0  # per thread and load instruction
_GemmTimeFn = Callable[[KernelWork, ConvShape, ConvRates], Seconds]

_CHANNEL_ALIGNMENT_BYTES: Bytes = 64.0  # in fp16, 8 or 16 channels take as long as 32

_WGRAD_ACCUMULATOR_BYTES: Bytes = 4.0  # per element of a partial weight gradient


def _volta_conv_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return √(P² + M²) for GEMM time P and memory time M on V100 and T4.

    These tensor-core kernels load through registers, which overlaps only partly with the math;
    later GPUs copy asynchronously. The formula and the channel alignment were read off DeepBench's
    channels-last fp16 convolutions on a V100 (cuDNN 7.6.2).
    """
    gemm_time_fn = _volta_dgrad_time if shape.direction == "input" else _volta_split_k_time
    gemm_time = gemm_time_fn(kernel, shape, rates)
    transfer_time = memory_time(kernel.bytes_accessed, rates.bandwidth)
    time: Seconds = (gemm_time**2 + transfer_time**2) ** 0.5
    return time


def _volta_split_k_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the GEMM time of the forward pass or wgrad, which may use split-K."""
    channels = num_filter_taps(shape) * _padded_channels(shape.channels_in, shape)
    is_forward = shape.direction == "forward"
    output_dtype_bytes = shape.dtype_bytes if is_forward else _WGRAD_ACCUMULATOR_BYTES
    return best_gemm_time(
        kernel.rows if is_forward else channels,
        kernel.columns,
        channels if is_forward else kernel.inner,
        1,
        size=0.0 * kernel.bytes_accessed,
        num_units=rates.num_sms,
        rate=rates.gemm_rate,
        bandwidth=rates.bandwidth,
        output_bytes=output_dtype_bytes * kernel.rows * kernel.columns,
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


def estimate_implicit_gemm(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates
) -> Iterator[ConvEstimate]:
    """Yield the estimate for a GEMM that gathers its operand while reading it."""
    needs_alignment = not (rates.has_few_channel_kernels or rates.is_volta_or_turing)
    if needs_alignment and _has_unaligned_channels(shape):
        rates = rates._replace(gemm_rate=rates.fp32_rate, needs_layout_transpose=False)
    gemm_time_fn: _GemmTimeFn = cuda_core_conv_time if rates.is_conv_calibrated else _best_tile_time
    if rates.is_volta_or_turing and shape.groups == 1:
        gemm_time_fn = _volta_conv_time
    time = rates.kernel_time + gemm_time_fn(kernel, shape, rates)
    bytes_accessed = kernel.bytes_accessed
    if rates.needs_layout_transpose:  # the transposes read and write everything once more
        bytes_accessed = 3 * kernel.bytes_accessed
        time += 2 * rates.kernel_time + memory_time(2 * kernel.bytes_accessed, rates.bandwidth)
    yield ConvEstimate("implicit-gemm", "", time, kernel.flop, bytes_accessed, 0.0)


def _has_unaligned_channels(shape: ConvShape) -> bool:
    """Return whether the input has too few channels for tensor cores, like RGB images.

    Tensor-core kernels load 16 B of one pixel's channels at a time. The fallback to CUDA cores is
    inferred from AlexNet steps on an A100: channels-first in tf32, and channels-last in fp16 under
    XLA (lambda-tensorflow). PyTorch and NVIDIA's MXNet have kernels for channels-last images.
    """
    return shape.groups == 1 and shape.channels_in * shape.dtype_bytes < _VECTOR_LOAD_BYTES


def _best_tile_time(kernel: KernelWork, _: ConvShape, rates: ConvRates) -> Seconds:
    """Return the GEMM time with the best of the standard tiles and `NARROW_TILE`."""
    tile_rows, tile_columns, efficiency = NARROW_TILE
    dims = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    gemm_time = best_gemm_time(
        *dims,
        size=kernel.bytes_accessed,
        num_units=rates.num_sms,
        rate=rates.gemm_rate,
        bandwidth=rates.bandwidth,
    )
    narrow_tile_time = tiled_gemm_time(
        *dims,
        tile_rows=tile_rows,
        tile_columns=tile_columns,
        num_units=rates.num_sms,
        rate=rates.gemm_rate * efficiency,
    )
    return minimum(
        gemm_time, maximum(narrow_tile_time, memory_time(kernel.bytes_accessed, rates.bandwidth))
    )


def estimate_im2col_gemm(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates
) -> Iterator[ConvEstimate]:
    """Yield the estimate for im2col (or col2im) and one GEMM per sample."""
    channels = shape.groups * shape.channels_in
    column_bytes = im2col_bytes(
        num_output_pixels(shape), channels, num_filter_taps(shape), shape.dtype_bytes
    )
    image_bytes = shape.dtype_bytes * shape.input_elements
    rows, inner = kernel.rows, kernel.inner
    # The batch is the inner dimension of wgrad, and part of the rows otherwise.
    if shape.direction == "weight":
        inner = inner / shape.samples
    else:
        rows = rows / shape.samples
    gemm_bytes = column_bytes + kernel.bytes_accessed / shape.samples - image_bytes
    gemm_time = best_gemm_time(
        rows,
        kernel.columns,
        inner,
        kernel.batch,
        size=gemm_bytes,
        num_units=rates.num_sms,
        rate=rates.gemm_rate,
        bandwidth=rates.bandwidth,
    )
    im2col_traffic = image_bytes + column_bytes
    time_per_sample = (
        2 * rates.kernel_time + memory_time(im2col_traffic, rates.bandwidth) + gemm_time
    )
    bytes_accessed = shape.samples * (im2col_traffic + gemm_bytes)
    yield ConvEstimate(
        "gemm", "", shape.samples * time_per_sample, kernel.flop, bytes_accessed, column_bytes
    )


def estimate_direct(kernel: KernelWork, _: ConvShape, rates: ConvRates) -> Iterator[ConvEstimate]:
    """Yield the estimate for a direct convolution, which sums over the filter taps."""
    time = roofline_time(
        kernel.flop, kernel.bytes_accessed, rate=rates.fp32_rate, bandwidth=rates.bandwidth
    )
    time += rates.kernel_time
    yield ConvEstimate("direct", "", time, kernel.flop, kernel.bytes_accessed, 0.0)
