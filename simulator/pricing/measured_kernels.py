"""Kernel times interpolated from measurements on the device.

The nearest measured kernels of the same function give the ratio of actual time to roofline time.
Distance is Euclidean in the logarithms of all dimensions. A kernel whose only dimension is its
bytes is interpolated between its two neighbours.

Limits: outside the measured range, the nearest ratio is kept. Cache residency is that of the
measurement.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from rehearsal.models.kernel_work import KernelWork
from rehearsal.topologies.measured_kernels import KernelMeasurement, KernelTable
from rehearsal.topologies.units import Bytes, Flop, Ratio, Seconds

NUM_NEIGHBOURS = 5

_DISTANCE_OFFSET = 0.05  # in log space; keeps the weight of an exact match finite


def interpolate_kernel_time(kernel: KernelWork, table: KernelTable) -> Seconds | None:
    """Return the interpolated time of a kernel; None if its function is unmeasured.

    T = roofline(F, S) · exp Σ w ln(measured ÷ roofline),  w ∝ 1 / distance²

    Source: inverse distance weighting, Shepard 1968 (from memory).
    """
    points = table.points.get(kernel.function)
    if not points:
        return None
    return _interpolate(kernel, points, table)


def kernel_dims(kernel: KernelWork) -> tuple[float, ...]:
    """Return the dimensions that distinguish kernels of the same function."""
    if shape := kernel.conv_shape:
        (height, width), (filter_height, filter_width) = shape.output_size, shape.kernel_size
        num_pixels, num_taps = height * width, filter_height * filter_width
        channel_dims = (shape.groups, shape.channels_in, shape.channels_out)
        return (shape.samples, *channel_dims, num_taps, shape.stride, num_pixels)
    if kernel.kind in {"matrix", "attention", "local"}:
        return (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    return (kernel.bytes_accessed,)


def table_roofline_time(flop: Flop, size: Bytes, table: KernelTable) -> Seconds:
    """Return launch time + max(F / rate, S / bandwidth) with the table's constants."""
    return table.start + max(flop / table.rate, size / table.bandwidth)


def _interpolate(
    kernel: KernelWork, points: Sequence[KernelMeasurement], table: KernelTable
) -> Seconds:
    dims = kernel_dims(kernel)
    roofline = table_roofline_time(kernel.flop, kernel.bytes_accessed, table)
    neighbours = [
        (
            _log_distance(dims, point.dims),
            math.log(point.time / table_roofline_time(point.flop, point.bytes_accessed, table)),
        )
        for point in points
    ]
    if len(dims) == 1:
        log_ratios = [log_ratio for _, log_ratio in neighbours]
        return roofline * math.exp(_interpolate_1d(dims[0], points, log_ratios))
    return roofline * math.exp(_inverse_distance_mean(neighbours))


def _inverse_distance_mean(neighbours: Iterable[tuple[float, float]]) -> float:
    """Average the log ratios of the nearest neighbours, weighted by 1 / distance²."""
    nearest = sorted(neighbours)[:NUM_NEIGHBOURS]
    weights = [1 / (distance + _DISTANCE_OFFSET) ** 2 for distance, _ in nearest]
    log_ratios = [log_ratio for _, log_ratio in nearest]
    return math.fsum(map(math.prod, zip(weights, log_ratios, strict=True))) / sum(weights)


def _interpolate_1d(
    size: float, points: Sequence[KernelMeasurement], log_ratios: Sequence[float]
) -> Ratio:
    """Interpolate the log ratio linearly in log size between the two nearest sizes."""
    curve = sorted(zip((point.dims[0] for point in points), log_ratios, strict=True))
    below = [pair for pair in curve if pair[0] <= size]
    above = [pair for pair in curve if pair[0] > size]
    if not below or not above:
        return (below[-1] if below else above[0])[1]
    (low, low_ratio), (high, high_ratio) = below[-1], above[0]
    fraction = math.log(size / low) / math.log(high / low)
    return low_ratio + fraction * (high_ratio - low_ratio)


def _log_distance(dims: Sequence[float], other_dims: Sequence[float]) -> float:
    pairs = zip(dims, other_dims, strict=True)
    return math.hypot(*(math.log(dim / other_dim) for dim, other_dim in pairs))
