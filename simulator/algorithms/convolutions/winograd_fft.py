"""Time, memory traffic and workspace of Winograd and FFT convolutions.

Both multiply in fp32: DeepBench shows no gain from either on a V100's tensor cores.

Sources: Lavin and Gray, arXiv:1509.09308, for fused F(2x2, 3x3); fbfft, arXiv:1412.7580, for the
sequence of transform, transpose, GEMM, transpose and inverse transform. Both from memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rehearsal.models.kernel_work import ConvShape, KernelWork
from rehearsal.simulator.algorithms.convolutions.gemm_algorithms import unsplit_gemm_time
from rehearsal.simulator.algorithms.convolutions.rates import (
    ConvEstimate,
    ConvRates,
    num_filter_taps,
    num_output_pixels,
)
from rehearsal.simulator.formulas.convolution import (
    COMPLEX64_BYTES,
    fft_outputs_per_side,
    num_fft_points,
    num_output_tiles,
    transform_flop_ratio,
    transformed_bytes,
)
from rehearsal.simulator.formulas.kernel_time import (
    best_gemm_time,
    memory_time,
    tiled_gemm_time,
)
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.units import Bytes, Count, Ratio

# Rate of fused F(2x2, 3x3) relative to a GEMM. Assumed before DeepBench was scored.
FUSED_WINOGRAD_EFFICIENCY: Ratio = 0.8
FUSED_WINOGRAD_TILE_SIZE: Count = (
    32  # rows and columns of a tile with all 16 points, in calibrated profiles
)
# Fraction of a freshly transformed tensor that is read back from DRAM, in calibrated profiles.
# Assumed; fitting it together with `ConvEfficiencies` hardly does better.
CACHE_MISS_FRACTION: Ratio = 0.5
FFT_TILE_SIZES = (16, 32, 64, 128)  # cuDNN has 32, and larger ones for whole feature maps


class ConvTransform(NamedTuple):
    """A Winograd or Fourier transform of a convolution.

    Fields:
        num_points: Elements of a transformed tile; each needs one GEMM.
        num_tiles: Tiles per feature map.
        num_transposes: Extra passes over memory that bring the tiles into the GEMM's layout.
        is_complex: Whether elements are complex, which doubles the GEMM's columns and inner
            dimension.
    """

    algorithm: str
    variant: str
    num_points: Count
    num_tiles: Count
    dtype_bytes: Bytes
    num_transposes: Count = 0
    is_complex: bool = False


def estimate_winograd(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates
) -> Iterator[ConvEstimate]:
    """Yield a convolution's cost with Winograd F(2x2, 3x3), fused, and F(4x4, 3x3)."""
    yield from estimate_fused_winograd(kernel, shape, rates)
    num_tiles = num_output_tiles(*shape.output_size, 4)
    transform = ConvTransform(
        "winograd", "F(4x4, 3x3)", num_points=36, num_tiles=num_tiles, dtype_bytes=shape.dtype_bytes
    )
    yield _estimate_transformed(kernel, shape, rates, transform)


def estimate_fused_winograd(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates
) -> Iterator[ConvEstimate]:
    """Yield a convolution's cost with Winograd F(2x2, 3x3) fused into one kernel."""
    if shape.direction == "weight":
        return
    num_tiles = num_output_tiles(*shape.output_size, 2)
    # F(2x2, 3x3) transforms tiles of 4 x 4 = 16 points, with one GEMM per point.
    flop_ratio = transform_flop_ratio(
        16, 1, num_tiles, num_output_pixels(shape), num_filter_taps(shape)
    )
    rows, columns, inner = _gemm_dims(shape, num_tiles)
    if rates.is_conv_calibrated:
        gemm_time = tiled_gemm_time(
            rows,
            columns,
            inner,
            shape.groups,
            tile_rows=FUSED_WINOGRAD_TILE_SIZE,
            tile_columns=FUSED_WINOGRAD_TILE_SIZE,
            num_units=rates.tiles_per_wave,
            rate=rates.efficiencies.fused * rates.fp32_rate / 16,
        )
        time = maximum(gemm_time, memory_time(kernel.bytes_accessed, rates.gather_bandwidth))
    else:
        time = best_gemm_time(
            rows,
            columns,
            inner,
            16 * shape.groups,
            size=kernel.bytes_accessed,
            num_units=rates.num_sms,
            rate=FUSED_WINOGRAD_EFFICIENCY * rates.fp32_rate,
            bandwidth=rates.bandwidth,
        )
    time += rates.kernel_time
    yield ConvEstimate(
        "winograd", "F(2x2, 3x3)", time, flop_ratio * kernel.flop, kernel.bytes_accessed, 0.0
    )


def estimate_fft(kernel: KernelWork, shape: ConvShape, rates: ConvRates) -> Iterator[ConvEstimate]:
    """Yield one estimate for each FFT tile size that is large enough for the filter."""
    filter_size = max(shape.kernel_size)
    for tile_size in FFT_TILE_SIZES:
        # A tile below twice the filter size is mostly overlap. The largest is always a candidate.
        if tile_size < 2 * filter_size and tile_size != max(FFT_TILE_SIZES):
            continue
        outputs_per_side = fft_outputs_per_side(tile_size, filter_size)
        transform = ConvTransform(
            "fft",
            f"{tile_size}x{tile_size}",
            num_points=num_fft_points(tile_size),
            num_tiles=num_output_tiles(*shape.output_size, outputs_per_side),
            dtype_bytes=COMPLEX64_BYTES,
            num_transposes=2,
            is_complex=True,
        )
        yield _estimate_transformed(kernel, shape, rates, transform)


def _estimate_transformed(
    kernel: KernelWork, shape: ConvShape, rates: ConvRates, transform: ConvTransform
) -> ConvEstimate:
    """Return the cost of a Winograd or FFT convolution: transforms, GEMMs and inverse."""
    # A complex GEMM is timed as a real one with twice the columns and twice the inner dimension.
    complex_factor = 2 if transform.is_complex else 1
    flop_ratio = transform_flop_ratio(
        transform.num_points,
        complex_factor**2,
        transform.num_tiles,
        num_output_pixels(shape),
        num_filter_taps(shape),
    )
    workspace_bytes = shape.groups * transformed_bytes(
        transform.num_points,
        shape.samples * transform.num_tiles,
        shape.channels_in,
        shape.channels_out,
        transform.dtype_bytes,
    )

    # In the transformed domain, each point of a tile is an independent GEMM over the channels.
    rows, columns, inner = _gemm_dims(shape, transform.num_tiles)
    num_gemms = transform.num_points * shape.groups
    dims = (rows, complex_factor * columns, complex_factor * inner, num_gemms)
    transform_traffic = kernel.bytes_accessed + (1 + transform.num_transposes) * workspace_bytes
    if rates.is_conv_calibrated:
        # The fitted model: three transform kernels, whose workspace partly stays in the cache.
        transfer_time = memory_time(workspace_bytes, rates.gather_bandwidth)
        gemm_time = maximum(unsplit_gemm_time(*dims, rates), transfer_time)
        dram_bytes = transform_traffic - (1 - CACHE_MISS_FRACTION) * workspace_bytes
        transform_time = 3 * rates.kernel_time + memory_time(dram_bytes, rates.gather_bandwidth)
    else:
        gemm_time = best_gemm_time(
            *dims,
            size=workspace_bytes,
            num_units=rates.num_sms,
            rate=rates.fp32_rate,
            bandwidth=rates.bandwidth,
        )
        transform_time = 4 * rates.kernel_time + memory_time(transform_traffic, rates.bandwidth)
    return ConvEstimate(
        transform.algorithm,
        transform.variant,
        transform_time + gemm_time,
        flop_ratio * kernel.flop,
        transform_traffic + workspace_bytes,
        workspace_bytes,
    )


def _gemm_dims(shape: ConvShape, num_tiles: Count) -> tuple[Count, Count, Count]:
    """Return the GEMM dimensions `(m, n, k)` for one point of the transformed tile."""
    total_tiles = shape.samples * num_tiles
    if shape.direction == "forward":
        return total_tiles, shape.channels_out, shape.channels_in
    if shape.direction == "input":
        return total_tiles, shape.channels_in, shape.channels_out
    return shape.channels_in, shape.channels_out, total_tiles
