"""Time, traffic and workspace of implicit-GEMM, im2col and direct convolutions."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.algorithms.convolutions.rates import (
    ConvEstimate,
    ConvRates,
    num_filter_taps,
    num_output_pixels,
)
from rehearsal.simulator.formulas.convolution import im2col_bytes
from rehearsal.simulator.formulas.kernel_time import (
    best_gemm_time,
    memory_time,
    roofline_time,
    tiled_gemm_time,
)
from rehearsal.simulator.formulas.scalar_or_array import ceil, maximum, minimum, where
from rehearsal.units import Bytes, Count, Ratio, Seconds

# Rows, columns and relative efficiency of the tile for few channels. The shape is from the names of
# cuDNN's kernels (from memory); the efficiency is assumed to be that of the next larger tile.
NARROW_TILE = (128, 32, 0.6)

_VECTOR_LOAD_BYTES: Bytes = 16.0  # per thread and load instruction
_GemmTimeFn = Callable[[KernelWork, ConvShape, ConvRates], Seconds]

_CHANNEL_ALIGNMENT_BYTES: Bytes = 64.0  # in fp16, 8 or 16 channels take as long as 32

_WGRAD_ACCUMULATOR_BYTES: Bytes = 4.0  # per element of a partial weight gradient

_TILE_ROWS: Count = 128

# The columns of each tile, from the names of cuDNN's kernels (from memory), and the exponent of
# `small_tiles` that gives its relative rate.
_TILE_WIDTHS = ((128, 0.0), (64, 0.5), (32, 1.0))

_WGRAD_SPLIT_K_FACTORS = (1, 2, 4, 8, 16, 32, 64, 128)

# cuDNN 5 and 6 halve the tiles only if less than this fraction of the SMs has one: on a P100, 26
# tiles of 128 x 128 take as long as 50, and 16 take less. The best of 0.30, 0.45 and 0.60 on the
# rows that `ConvEfficiencies` is fitted on.
_LOW_OCCUPANCY_THRESHOLD: Ratio = 0.45

# Bandwidth of MIOpen's transposes, with the zeroing of their outputs, relative to other kernels.
# Its find database for the MI300X gives 0.45 (ROCm/MIOpen @2f0d7bc0, gfx942130.HIP.fdb.txt), and a
# trace of ResNet-18 0.53 (AMD-AGI/TraceLens @86d615a3).
_MIOPEN_TRANSPOSE_EFFICIENCY: Ratio = 0.5

# Median rate of the channels-first depthwise convolutions in that database, relative to
# `ConvRates.fp32_rate`. They fall back to reference kernels.
_MIOPEN_DEPTHWISE_EFFICIENCY = {"forward": 0.013, "input": 0.0067, "weight": 0.0015}

# The same for cuDNN's channels-last kernels, from the 7 x 7 filters of ConvNeXt on an H200
# (`calibration/gpu_jobs`).
_CUDNN_DEPTHWISE_EFFICIENCY = {"forward": 0.24, "input": 0.12, "weight": 0.34}

# The same for PyTorch's own channels-first kernels, from the 3 x 3 filters of MobileNet v2 there.
_NATIVE_DEPTHWISE_EFFICIENCY = {"forward": 0.037, "input": 0.019, "weight": 0.02}


def _cuda_core_conv_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the time of an implicit GEMM without tensor cores; only wgrad uses split-K."""
    transfer_time = memory_time(kernel.bytes_accessed, rates.gather_bandwidth)
    if shape.direction == "forward":
        dimensions = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
        return maximum(unsplit_gemm_time(*dimensions, rates), transfer_time)
    if shape.direction == "input":
        time = maximum(_dgrad_time(kernel, shape, rates), transfer_time)
        # A strided dgrad first zeroes the input gradient.
        input_bytes = shape.dtype_bytes * shape.samples * shape.input_elements
        zeroed_bytes = where(shape.stride > 1, input_bytes, 0.0)
        return time + memory_time(zeroed_bytes, rates.gather_bandwidth)
    output_bytes: Bytes = shape.dtype_bytes * kernel.batch * kernel.rows * kernel.columns
    # The traffic is in `transfer_time`; multiplying by 0 keeps the shape of an array.
    gemm_time = best_gemm_time(
        kernel.rows,
        kernel.columns,
        kernel.inner,
        kernel.batch,
        size=0.0 * kernel.bytes_accessed,
        num_units=rates.tiles_per_wave,
        rate=rates.efficiencies.of_weights * rates.gemm_rate,
        bandwidth=rates.gather_bandwidth,
        small_tiles=rates.efficiencies.small_tiles,
        output_bytes=output_bytes,
        split_k_factors=_WGRAD_SPLIT_K_FACTORS,
    )
    return rates.kernel_time + maximum(gemm_time, transfer_time)  # one more kernel zeroes the sums


def _dgrad_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the dgrad time: the faster of one GEMM over all filter taps and one per tap."""
    if shape.stride > 1:
        rates = rates._replace(gemm_rate=rates.efficiencies.of_strides * rates.gemm_rate)
    per_tap_time = unsplit_gemm_time(kernel.rows, kernel.columns, kernel.inner, kernel.batch, rates)
    if num_filter_taps(shape) == 1:
        return per_tap_time
    per_tap_time += memory_time(
        shape.dtype_bytes * kernel.batch * kernel.rows * kernel.columns, rates.gather_bandwidth
    )
    columns = kernel.columns / num_filter_taps(shape)
    inner = kernel.inner * num_filter_taps(shape)
    summed_time = unsplit_gemm_time(kernel.rows, columns, inner, kernel.batch, rates)
    return minimum(per_tap_time, summed_time)


def unsplit_gemm_time(
    rows: Count, columns: Count, inner: Count, batch: Count, rates: ConvRates
) -> Seconds:
    """Return the time of a tiled GEMM without split-K."""
    width_128_time, width_64_time, width_32_time = (
        tiled_gemm_time(
            rows,
            columns,
            inner,
            batch,
            tile_rows=_TILE_ROWS,
            tile_columns=width,
            num_units=rates.tiles_per_wave,
            rate=rates.gemm_rate * rates.efficiencies.small_tiles**efficiency_exponent,
        )
        for width, efficiency_exponent in _TILE_WIDTHS
    )
    if rates.tiles_per_sm > 1:  # there are no fp16 kernels with 32 columns
        width_32_time = width_64_time
    if not rates.is_pre_volta:
        return minimum(minimum(width_128_time, width_64_time), width_32_time)
    (width_128, _), (width_64, _), (width_32, _) = _TILE_WIDTHS
    is_wide = columns > width_64
    is_medium = columns > width_32
    fitting_tile_time = where(
        is_wide, width_128_time, where(is_medium, width_64_time, width_32_time)
    )
    smaller_tile_time = where(is_wide, width_64_time, width_32_time)
    width = where(is_wide, width_128, where(is_medium, width_64, width_32))
    num_tiles = batch * ceil(rows / _TILE_ROWS) * ceil(columns / width)
    is_underoccupied = num_tiles < _LOW_OCCUPANCY_THRESHOLD * rates.num_sms
    return where(is_underoccupied, minimum(fitting_tile_time, smaller_tile_time), fitting_tile_time)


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
    """Yield the time and traffic of a convolution that runs as an implicit GEMM."""
    needs_alignment = not (rates.has_few_channel_kernels or rates.is_volta_or_turing)
    if needs_alignment and _has_unaligned_channels(shape):
        rates = rates._replace(gemm_rate=rates.fp32_rate, needs_layout_transpose=False)
    gemm_time_fn: _GemmTimeFn = (
        _cuda_core_conv_time if rates.is_conv_calibrated else _best_tile_time
    )
    if rates.is_volta_or_turing and shape.groups == 1:
        gemm_time_fn = _volta_conv_time
    time = rates.kernel_time + gemm_time_fn(kernel, shape, rates)
    if not rates.needs_layout_transpose:
        yield ConvEstimate("implicit-gemm", "", time, kernel.flop, kernel.bytes_accessed, 0.0)
        return
    transpose_bytes = 2 * _transposed_bytes(kernel, shape, rates)  # read and written
    efficiency = _MIOPEN_TRANSPOSE_EFFICIENCY if rates.is_miopen else 1.0
    time += 2 * rates.kernel_time + memory_time(transpose_bytes, efficiency * rates.bandwidth)
    bytes_accessed = kernel.bytes_accessed + transpose_bytes
    yield ConvEstimate("implicit-gemm", "", time, kernel.flop, bytes_accessed, 0.0)
    if _is_plain_gemm(shape, rates):
        time = rates.kernel_time + _per_sample_gemm_time(kernel, shape, rates)
        yield ConvEstimate("implicit-gemm", "", time, kernel.flop, kernel.bytes_accessed, 0.0)


def _transposed_bytes(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Bytes:
    """Return the bytes of the tensors that are converted to or from channels-last.

    cuDNN's forward kernels for Ampere write their output channels-first.

    Source: kernel names in a trace of ResNet-50 in TF32 on an A100
    (facebookresearch/HolisticTraceAnalysis @f4d0062, tests/data/nccl_parser_config).
    """
    if shape.direction != "forward" or rates.is_miopen or rates.is_volta_or_turing:
        return kernel.bytes_accessed
    return kernel.bytes_accessed - shape.dtype_bytes * kernel.batch * kernel.rows * kernel.columns


def _is_plain_gemm(shape: ConvShape, rates: ConvRates) -> bool:
    """Return whether a library can run a channels-first convolution as one batched GEMM.

    A 1x1 filter with stride 1 needs no transposes, if each channel starts at a multiple of 16 B.

    Source: the trace of `_transposed_bytes`, and the solvers in MIOpen's find database for the
    MI300X, which has none of this kind for the weight gradient.
    """
    is_pointwise = num_filter_taps(shape) == shape.stride == shape.groups == 1
    if rates.is_miopen:
        return is_pointwise and shape.direction != "weight"
    is_aligned = num_output_pixels(shape) * shape.dtype_bytes % _VECTOR_LOAD_BYTES == 0
    return is_pointwise and is_aligned and not rates.is_volta_or_turing


def _per_sample_gemm_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the time of a batched GEMM over the samples; wgrad then sums their results."""
    if shape.direction != "weight":
        gemm = replace(kernel, rows=kernel.rows / shape.samples, batch=shape.samples)
        return _best_tile_time(gemm, shape, rates)
    partial_bytes = shape.dtype_bytes * shape.samples * kernel.rows * kernel.columns
    gemm = replace(
        kernel,
        inner=kernel.inner / shape.samples,
        batch=shape.samples,
        bytes_accessed=kernel.bytes_accessed + partial_bytes,
    )
    sum_time = rates.kernel_time + memory_time(partial_bytes, rates.bandwidth)
    return _best_tile_time(gemm, shape, rates) + sum_time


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
    """Yield the cost of a convolution by im2col (or col2im) and one GEMM per sample."""
    channels = shape.groups * shape.channels_in
    column_bytes = im2col_bytes(
        num_output_pixels(shape), channels, num_filter_taps(shape), shape.dtype_bytes
    )
    image_bytes = shape.dtype_bytes * shape.input_elements
    rows = kernel.rows
    inner = kernel.inner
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


def estimate_direct(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates
) -> Iterator[ConvEstimate]:
    """Yield the estimate for a direct convolution, which sums over the filter taps."""
    rate = rates.fp32_rate
    if rates.is_miopen and not rates.has_depthwise_kernels:
        rate = rate * _MIOPEN_DEPTHWISE_EFFICIENCY[shape.direction]
    elif shape.is_depthwise and not rates.has_depthwise_kernels:
        rate = rate * _NATIVE_DEPTHWISE_EFFICIENCY[shape.direction]
        if shape.direction == "input":  # each input's thread tries all taps, whatever the stride
            rate = rate / shape.stride**2
    elif shape.is_depthwise and not rates.is_miopen:
        rate = rate * _CUDNN_DEPTHWISE_EFFICIENCY[shape.direction]
    time = roofline_time(kernel.flop, kernel.bytes_accessed, rate=rate, bandwidth=rates.bandwidth)
    time += rates.kernel_time
    yield ConvEstimate("direct", "", time, kernel.flop, kernel.bytes_accessed, 0.0)
