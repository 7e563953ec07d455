"""Time of one kernel on one device.

A GEMM runs in waves of tiles over the SMs, may use split-K to fill them, and is bounded by memory
bandwidth. All other kernels are memory-bound. The fixed device time per kernel and the host's
launch time are added by the caller.

In the formulas, m, n and k are `rows`, `columns` and `inner`, S is the `size` in bytes that is read
and written, and `num_units` is the number of SMs. Rates and bandwidths are achieved values of the
whole device. All arguments may be NumPy arrays.

Limits: two sets of tiles serve all devices and dtypes. There is no cache reuse between kernels, and
clocks are constant.
"""

from __future__ import annotations

import math
from functools import cache
from operator import itemgetter

from rehearsal.simulator.formulas.scalar_or_array import (
    broadcast_candidates,
    ceil,
    maximum,
    min_over_candidates,
    minimum,
    where,
)
from rehearsal.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    Ratio,
    Seconds,
)

# Rows, columns and relative efficiency of the tiles in CUTLASS and cuBLAS. Halving a tile's area
# costs about 10 % and quartering it 40 %, read roughly from the figure "tile efficiency" in
# NVIDIA's Matrix Multiplication Background, section 3.
GEMM_TILES: tuple[tuple[int, int, float], ...] = (
    (256, 128, 1.0),
    (128, 256, 1.0),
    (128, 128, 0.9),
    (64, 128, 0.6),
    (128, 64, 0.6),
    (64, 64, 0.4),
)

FLOP_PER_MULTIPLY_ADD: Flop = 2.0

SPLIT_K_FACTORS = (1, 2, 4, 8, 32, 128, 512)

MIN_SPLIT_K_LENGTH = 256  # shorter slices of the inner dimension are not worth the reduction

_REFERENCE_TILE_AREA: Count = 128 * 256  # the tile to which `tile_time` refers
_ROUNDING_TOLERANCE: Ratio = 1 + 1e-12


@cache
def _tile_configs(
    small_tiles: Ratio, split_k_factors: tuple[int, ...]
) -> tuple[tuple[float, ...], ...]:
    """Return each `(rows, columns, efficiency, split_k)`, most efficient tile first."""
    tiles: tuple[tuple[float, ...], ...] = GEMM_TILES
    if small_tiles:
        half_tile_efficiency: Ratio = math.sqrt(small_tiles)
        tiles = (
            (128, 128, 1.0),
            (64, 128, half_tile_efficiency),
            (128, 64, half_tile_efficiency),
            (64, 64, small_tiles),
            (32, 128, small_tiles),
            (128, 32, small_tiles),
        )
    tiles_by_efficiency = sorted(tiles, key=itemgetter(2), reverse=True)
    return tuple((*tile, split_k) for tile in tiles_by_efficiency for split_k in split_k_factors)


def tiled_gemm_time(  # noqa: PLR0913 - a GEMM has four dimensions, a tile two
    rows: Count,
    columns: Count,
    inner: Count,
    batch: Count,
    *,
    tile_rows: Count,
    tile_columns: Count,
    num_units: Count,
    rate: FlopPerSecond,
    tile_time: Seconds = 0.0,
    wave_rounding: Ratio = 1.0,
) -> Seconds:
    """Time of a batched GEMM with one tile size, including wave quantization.

    T = ⌈batch ⌈m / tₘ⌉ ⌈n / tₙ⌉ / units⌉ · (2 tₘ tₙ k · units / rate + tile time)

    Args:
        tile_time: Prologue and epilogue of a 128 x 256 tile, scaled by area.
        wave_rounding: Fraction of the rounding up to full waves that is charged.

    Assumes: an SM holds one tile at a time; a partial tile costs as much as a full one.

    Source: NVIDIA, Matrix Multiplication Background, tile and wave quantization.

    >>> time = tiled_gemm_time(256, 128, 64, 108, tile_rows=256, tile_columns=128,
    ...                        num_units=108, rate=1.0)
    >>> float(time) == 2 * 256 * 128 * 64 * 108
    True
    """
    num_tiles = batch * ceil(rows / tile_rows) * ceil(columns / tile_columns)
    num_whole_waves = ceil(num_tiles / num_units)
    num_waves = num_whole_waves - (1 - wave_rounding) * (num_whole_waves - num_tiles / num_units)
    tile_overhead = tile_time * tile_rows * tile_columns / _REFERENCE_TILE_AREA
    flop_per_tile: Flop = FLOP_PER_MULTIPLY_ADD * tile_rows * tile_columns * inner
    return num_waves * flop_per_tile * num_units / rate + num_waves * tile_overhead


def memory_time(size: Bytes, bandwidth: BytesPerSecond) -> Seconds:
    """Time to read and write `size` bytes of device memory.

    T = S / bandwidth

    Assumes: enough parallelism to saturate the memory.

    Source: Williams et al., Roofline, CACM 52(4), 2009.

    >>> memory_time(2e9, 1e12)
    0.002
    """
    return size / bandwidth


def roofline_time(
    flop: Flop, size: Bytes, *, rate: FlopPerSecond, bandwidth: BytesPerSecond
) -> Seconds:
    """Time of a kernel that is either compute-bound or memory-bound.

    T = max(F / rate, S / bandwidth)

    Assumes: memory traffic overlaps with arithmetic, without tile quantization.

    Source: Williams et al., Roofline, CACM 52(4), 2009.

    >>> roofline_time(4e12, 1e9, rate=1e12, bandwidth=1e11)
    4.0
    """
    return maximum(flop / rate, memory_time(size, bandwidth))


def best_gemm_time(  # noqa: PLR0913 - dimensions, bytes and the device
    rows: Count,
    columns: Count,
    inner: Count,
    batch: Count,
    *,
    size: Bytes,
    num_units: Count,
    rate: FlopPerSecond,
    bandwidth: BytesPerSecond,
    sustained_rate: FlopPerSecond = math.inf,
    power_credit: Ratio = 0.0,
    small_tiles: Ratio = 0.0,
    output_bytes: Bytes | None = None,
    split_k_factors: tuple[int, ...] = SPLIT_K_FACTORS,
    tile_time: Seconds = 0.0,
    wave_rounding: Ratio = 1.0,
) -> Seconds:
    """Time of a batched GEMM with the best tile size and split-K factor.

    T = max(S / bandwidth, 2 m n k batch / sustained rate - power credit · S / bandwidth,
            min over tile sizes and split-K of (tiled time + reduction time))

    Split-K by j gives j times as many tiles with an inner dimension of k / j. Reducing their
    outputs takes 2 j + 2 passes over the output.

    Args:
        sustained_rate: Rate that the power limit allows.
        power_credit: Time gained on that limit, relative to the time of the memory traffic. The
            limit applies to the mean power, and within a step the memory-bound kernels on the same
            tensors leave some unused. Narrow GEMMs therefore run at the full clock.
        small_tiles: Relative rate of tiles with a quarter of the area of 128 x 128, for libraries
            with tiles down to a width of 32. Use 0 for `GEMM_TILES`.
        output_bytes: Defaults to the output's fraction of `size`.
        tile_time, wave_rounding: See `tiled_gemm_time`.

    Assumes: memory traffic overlaps with arithmetic; tile padding draws no power.

    Source: roofline of Williams et al., CACM 52(4), 2009, with tile quantization and
        CUTLASS's split-K.
    """
    flop = FLOP_PER_MULTIPLY_ADD * rows * columns * inner * batch
    if output_bytes is None:
        num_elements = rows * inner + inner * columns + rows * columns
        output_bytes = size * (rows * columns) / num_elements
    write_time = memory_time(output_bytes, bandwidth)
    best_time: Seconds = math.inf
    tile_configs = _tile_configs(small_tiles, split_k_factors)
    candidates = broadcast_candidates(
        tile_configs, flop, size, rate, bandwidth, tile_time, wave_rounding
    )
    is_scalar = candidates is tile_configs
    for tile_rows, tile_columns, efficiency, split_k in candidates:
        # `and` and `if` do not work on arrays, and `where` would add a call per candidate.
        is_split = split_k > 1
        is_too_short = is_split & (inner / split_k < MIN_SPLIT_K_LENGTH)
        reduction_time = is_split * (2 * split_k + 2) * write_time
        if is_scalar:  # prune configs that cannot win even at their full rate
            lower_bound = flop / (rate * efficiency)
            if lower_bound > _ROUNDING_TOLERANCE * best_time:
                break  # configs are sorted by efficiency
            if is_too_short or lower_bound + reduction_time > _ROUNDING_TOLERANCE * best_time:
                continue
        time = tiled_gemm_time(
            rows,
            columns,
            inner / split_k,
            batch * split_k,
            tile_rows=tile_rows,
            tile_columns=tile_columns,
            num_units=num_units,
            rate=rate * efficiency,
            tile_time=tile_time,
            wave_rounding=wave_rounding,
        )
        best_time = minimum(
            best_time, min_over_candidates(where(is_too_short, math.inf, time + reduction_time))
        )
    transfer_time = memory_time(size, bandwidth)
    power_limited_time = flop / sustained_rate - power_credit * transfer_time
    return maximum(maximum(best_time, power_limited_time), transfer_time)


def grouped_gemm_time(  # noqa: PLR0913 - dimensions, bytes and the device
    rows: Count,
    columns: Count,
    inner: Count,
    batch: Count,
    *,
    size: Bytes,
    num_units: Count,
    rate: FlopPerSecond,
    bandwidth: BytesPerSecond,
    sustained_rate: FlopPerSecond = math.inf,
    tile_time: Seconds = 0.0,
    wave_rounding: Ratio = 1.0,
    overlap: Ratio = 0.0,
) -> Seconds:
    """Time of a grouped GEMM: many small GEMMs, each with its own weight.

    T = max((1 - overlap) S / bandwidth + tiled time of the batched GEMM, S / bandwidth,
            2 m n k batch / sustained rate)

    `overlap` is the fraction of the memory traffic that overlaps with arithmetic. See
    `best_gemm_time` for the other arguments.

    Assumes: each GEMM waits for the remaining memory traffic.

    Source: derived from 108 grouped GEMMs on a B200 (MooreThreads/SimuMax,
        b200_bf16_ceperm.json), which a plain roofline underestimates by 25 %.
    """
    gemm_time = best_gemm_time(
        rows,
        columns,
        inner,
        batch,
        size=0.0 * size,
        num_units=num_units,
        rate=rate,
        bandwidth=bandwidth,
        tile_time=tile_time,
        wave_rounding=wave_rounding,
    )
    transfer_time = memory_time(size, bandwidth)
    power_limited_time = FLOP_PER_MULTIPLY_ADD * rows * columns * inner * batch / sustained_rate
    return maximum(
        maximum((1 - overlap) * transfer_time + gemm_time, transfer_time), power_limited_time
    )
