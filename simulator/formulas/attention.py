"""Time of fused attention kernels such as FlashAttention.

Each thread block takes 128 queries of one head and iterates over the keys that they attend to.
Exponentials and other softmax arithmetic run on special function units, which are far slower than
tensor cores. Rates that were measured by head dimension already include them.
"""

from __future__ import annotations

import math

from rehearsal.simulator.formulas.kernel_time import memory_time
from rehearsal.simulator.formulas.scalar_or_array import ceil, maximum, minimum, where
from rehearsal.units import (
    Bytes,
    BytesPerSecond,
    Count,
    Flop,
    FlopPerSecond,
    PerSecond,
    Ratio,
    Seconds,
)

_TILE_SIZE = 128  # queries per thread block, and keys per iteration


def attention_time(  # noqa: PLR0913 - shape, work per score and device rates
    num_queries: Count,
    num_keys: Count,
    num_heads: Count,
    mask_density: Ratio,
    *,
    flop_per_score: Flop,
    exps_per_score: Count,
    size: Bytes,
    num_units: Count,
    rate: FlopPerSecond,
    exp_rate: PerSecond,
    bandwidth: BytesPerSecond,
    sustained_rate: FlopPerSecond = math.inf,
    ramp_tiles: Count = 0.0,
    tail_fraction: Ratio = 0.5,
) -> Seconds:
    """Time of a fused attention kernel and of the small kernels around it.

    T = tiles · SMs · 128² · (F / GEMM rate + exps / exp rate) + S / bandwidth,
    tiles = max(longest, heads ⌈queries / 128⌉ mean / SMs + tail · longest)

    A thread block iterates over `mean` key tiles, or over `longest` if it has the last queries of a
    sequence. Tiles on the mask's edges are computed in full.

    Args:
        num_heads: Heads times batch size.
        mask_density: Fraction of the scores that the mask and the window keep.
        flop_per_score: F, matmul FLOP per query-key pair.
        size: S, bytes accessed while no matmul runs.
        num_units: Number of SMs.
        rate: Matmul rate of all SMs within the kernel.
        sustained_rate: Matmul rate that the power limit allows.
        ramp_tiles: Prologue and epilogue of a thread block, in tiles.
        tail_fraction: Fraction of the longest thread block that ends the kernel.

    Assumes: an idle SM takes the next thread block.

    Source: Dao-AILab/flash-attention @0251105, csrc/flash_attn/src
        (flash_fwd_launch_template.h, flash_bwd_launch_template.h); softmax cost from
        Shah et al., FlashAttention-3, arXiv:2407.08608, section 3.

    >>> attention_time(128, 128, 1, 1, flop_per_score=4, exps_per_score=0, size=0,
    ...                num_units=1, rate=4, exp_rate=1, bandwidth=1) / 128**2
    1.5
    """
    num_key_tiles = ceil(num_keys / _TILE_SIZE)
    # Each edge of a mask cuts through tiles, which adds half a tile on average. A causal mask has
    # one edge, and a narrow window two.
    cut_tiles = where(mask_density < 1, maximum(0.5, 1 - mask_density), 0.0)
    mean_tiles = minimum(num_key_tiles, mask_density * num_key_tiles + cut_tiles)
    max_tiles = minimum(num_key_tiles, 2 * mean_tiles) + ramp_tiles
    num_blocks = num_heads * ceil(num_queries / _TILE_SIZE)
    tiles_per_sm = maximum(
        max_tiles, num_blocks * (mean_tiles + ramp_tiles) / num_units + tail_fraction * max_tiles
    )
    num_scores = tiles_per_sm * num_units * _TILE_SIZE**2
    compute_time = num_scores * flop_per_score / rate + num_scores * exps_per_score / exp_rate
    power_limited_time = (
        num_heads * num_queries * num_keys * mask_density * flop_per_score / sustained_rate
    )
    return maximum(compute_time + memory_time(size, bandwidth), power_limited_time)
