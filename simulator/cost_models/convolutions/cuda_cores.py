"""Time of implicit-GEMM convolutions without tensor cores."""

from __future__ import annotations

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.cost_models.convolutions.rates import ConvRates, num_filter_taps
from rehearsal.simulator.cost_models.formulas.compute import (
    best_gemm_time,
    memory_time,
    tiled_gemm_time,
)
from rehearsal.simulator.cost_models.formulas.elementwise import ceil, maximum, minimum, where
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds

_TILE_ROWS: Count = 128

# The columns of each tile, from the names of cuDNN's kernels (from memory), and the exponent of
# `small_tiles` that gives its relative rate.
_TILE_WIDTHS = ((128, 0.0), (64, 0.5), (32, 1.0))

_WGRAD_SPLIT_K = (1, 2, 4, 8, 16, 32, 64, 128)

# cuDNN 5 and 6 halve the tiles only if less than this fraction of the SMs has one: on a P100, 26
# tiles of 128 x 128 take as long as 50, and 16 take less. The best of 0.30, 0.45 and 0.60 on the
# rows that `ConvEfficiencies` is fitted on.
_LOW_OCCUPANCY: Ratio = 0.45


def cuda_core_conv_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the time of the implicit GEMM; only wgrad uses split-K."""
    transfer_time = memory_time(kernel.bytes_accessed, rates.gather_bandwidth)
    if shape.direction == "forward":
        dimensions = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
        return maximum(unsplit_gemm_time(*dimensions, rates), transfer_time)
    if shape.direction == "input":
        time = maximum(_dgrad_time(kernel, shape, rates), transfer_time)
        # A strided dgrad first zeroes the input gradient.
        input_bytes = shape.dtype_bytes * shape.samples * shape.input_elements
        return time + memory_time(input_bytes * (shape.stride > 1), rates.gather_bandwidth)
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
        split_k_factors=_WGRAD_SPLIT_K,
    )
    return rates.kernel_time + maximum(gemm_time, transfer_time)  # one more kernel zeroes the sums


def _dgrad_time(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Seconds:
    """Return the faster dgrad GEMM: summed over the taps, or with separate taps."""
    if shape.stride > 1:
        rates = rates._replace(gemm_rate=rates.efficiencies.of_strides * rates.gemm_rate)
    per_tap_time = unsplit_gemm_time(kernel.rows, kernel.columns, kernel.inner, kernel.batch, rates)
    if num_filter_taps(shape) == 1:
        return per_tap_time
    per_tap_time += memory_time(
        shape.dtype_bytes * kernel.batch * kernel.rows * kernel.columns, rates.gather_bandwidth
    )
    columns, inner = kernel.columns / num_filter_taps(shape), kernel.inner * num_filter_taps(shape)
    summed_time = unsplit_gemm_time(kernel.rows, columns, inner, kernel.batch, rates)
    return minimum(per_tap_time, summed_time)


def unsplit_gemm_time(
    rows: Count, columns: Count, inner: Count, batch: Count, rates: ConvRates
) -> Seconds:
    """Return the time of a tiled GEMM without split-K."""
    time_128, time_64, time_32 = (
        tiled_gemm_time(
            rows,
            columns,
            inner,
            batch,
            tile_rows=_TILE_ROWS,
            tile_columns=width,
            num_units=rates.tiles_per_wave,
            rate=rates.gemm_rate * rates.efficiencies.small_tiles**power,
        )
        for width, power in _TILE_WIDTHS
    )
    if rates.tiles_per_sm > 1:  # there are no fp16 kernels with 32 columns
        time_32 = time_64
    if not rates.is_pre_volta:
        return minimum(minimum(time_128, time_64), time_32)
    (width_128, _), (width_64, _), (width_32, _) = _TILE_WIDTHS
    is_wide, is_medium = columns > width_64, columns > width_32
    fitting_tile_time = where(is_wide, time_128, where(is_medium, time_64, time_32))
    smaller_tile_time = where(is_wide, time_64, time_32)
    width = where(is_wide, width_128, where(is_medium, width_64, width_32))
    num_tiles = batch * ceil(rows / _TILE_ROWS) * ceil(columns / width)
    is_underoccupied = num_tiles < _LOW_OCCUPANCY * rates.num_sms
    return where(is_underoccupied, minimum(fitting_tile_time, smaller_tile_time), fitting_tile_time)
