"""FLOP, memory traffic and workspace of convolution algorithms.

Each algorithm turns a convolution into GEMMs, between passes that rearrange or transform the
operands. A transformed convolution has one independent GEMM per point of a tile: (m + k - 1)²
points for Winograd's F(m x m, k x k), and T (T / 2 + 1) frequencies for the FFT of a real T x T
tile. Each of the three tensors is transformed once, whether it is read or written, so the formulas
hold for forward, dgrad and wgrad.

Limits: only GEMM FLOP are counted; transforms cost their memory traffic.
"""

from __future__ import annotations

from rehearsal.simulator.formulas.scalar_or_array import ceil, maximum
from rehearsal.units import Bytes, Count, Ratio

COMPLEX64_BYTES: Bytes = 8.0  # spectra are single precision, whatever the dtype of the tensors


def num_output_tiles(height: Count, width: Count, tile_size: Count) -> Count:
    """Number of m x m output tiles that cover a feature map.

    ⌈h / m⌉ · ⌈w / m⌉

    Assumes: a tile at the edge costs as much as a full one.

    Source: derived above.

    >>> num_output_tiles(7, 7, 4)
    4
    """
    return ceil(height / tile_size) * ceil(width / tile_size)


def fft_outputs_per_side(tile_size: Count, filter_size: Count) -> Count:
    """Number of valid outputs along one side of a T x T FFT tile.

    T - k + 1, at least one

    Assumes: overlap-save, which drops the rest of the circular convolution.

    Source: Mathieu et al., arXiv:1312.5851; Vasilache et al., arXiv:1412.7580 (tiling,
        section 6). From memory.

    >>> fft_outputs_per_side(32, 5)
    28
    """
    return maximum(tile_size - filter_size + 1, 1)


def num_fft_points(tile_size: Count) -> Count:
    """Number of distinct frequencies of a real T x T tile.

    T (T / 2 + 1), by Hermitian symmetry

    Assumes: tiles are real and their sides even.

    Source: Hermitian symmetry of the transform of real numbers.

    >>> num_fft_points(32)
    544.0
    """
    return tile_size * (tile_size / 2 + 1)


def transform_flop_ratio(
    num_points: Count,
    multiplies_per_point: Count,
    num_tiles: Count,
    num_pixels: Count,
    num_taps: Count,
) -> Ratio:
    """Ratio of a transformed convolution's GEMM FLOP to the direct convolution's.

    points · multiplies per point · tiles / (pixels · taps)

    A real point takes one real multiplication, and a complex point takes four.

    Assumes: transforms are not counted.

    Source: Lavin and Gray, arXiv:1509.09308, section 4: 16 multiplications for 36 by
        F(2x2, 3x3), 36 for 144 by F(4x4, 3x3). From memory.

    >>> 1 / transform_flop_ratio(16, 1, 14 * 14, 28 * 28, 9)
    2.25
    >>> 1 / transform_flop_ratio(36, 1, 7 * 7, 28 * 28, 9)
    4.0
    """
    return num_points * multiplies_per_point * num_tiles / (num_pixels * num_taps)


def transformed_bytes(
    num_points: Count, num_tiles: Count, channels_in: Count, channels_out: Count, dtype_bytes: Bytes
) -> Bytes:
    """Size of one group's inputs, outputs and filters in transformed form.

    S = points · (tiles · (C + K) + C · K) · bytes per point

    `num_tiles` counts all samples. S is the workspace; the transforms and the GEMMs each access it
    once.

    Assumes: all tiles are transformed before the first GEMM.

    Source: derived above.

    >>> transformed_bytes(16, 100, 64, 64, 4.0)
    1081344.0
    """
    channels = channels_in + channels_out
    return num_points * (num_tiles * channels + channels_in * channels_out) * dtype_bytes


def im2col_bytes(num_pixels: Count, channels: Count, num_taps: Count, dtype_bytes: Bytes) -> Bytes:
    """Size of the im2col buffer of one sample, over the channels of all groups.

    S = pixels · C · taps · bytes per element

    Assumes: samples are processed one at a time, as in Caffe (from memory).

    Source: im2col, Chellapilla et al. 2006. From memory.

    >>> im2col_bytes(13 * 13, 256, 9, 4.0)
    1557504.0
    """
    return num_pixels * channels * num_taps * dtype_bytes
