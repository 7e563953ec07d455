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
    """Interpolate a kernel's time from measurements; None if its function has none.

    T = roofline(F, S) · exp Σ w ln(measured ÷ roofline),  w ∝ 1 / distance²

    Source: inverse distance weighting, Shepard 1968 (from memory).
    """
    measurements = table.points.get(kernel.function)
    if not measurements:
        return None
    return _interpolate_from_measurements(kernel, measurements, table)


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
    """Return launch time + max(F / rate, S / bandwidth) at the measured device's rates."""
    return table.start + max(flop / table.rate, size / table.bandwidth)


def _interpolate_from_measurements(
    kernel: KernelWork, measurements: Sequence[KernelMeasurement], kernel_table: KernelTable
) -> Seconds:
    dims = kernel_dims(kernel)
    roofline_estimate = table_roofline_time(kernel.flop, kernel.bytes_accessed, kernel_table)
    neighbours = [
        (
            _log_distance(dims, measurement.dims),
            math.log(
                measurement.time
                / table_roofline_time(measurement.flop, measurement.bytes_accessed, kernel_table)
            ),
        )
        for measurement in measurements
    ]
    if len(dims) == 1:
        log_ratios = [log_ratio for _, log_ratio in neighbours]
        return roofline_estimate * math.exp(_interpolate_1d(dims[0], measurements, log_ratios))
    return roofline_estimate * math.exp(_inverse_distance_mean(neighbours))


def _inverse_distance_mean(neighbours: Iterable[tuple[float, float]]) -> float:
    """Average the log ratios of the nearest neighbours, weighted by 1 / distance²."""
    nearest = sorted(neighbours)[:NUM_NEIGHBOURS]
    weights = [1 / (distance + _DISTANCE_OFFSET) ** 2 for distance, _ in nearest]
    log_ratios = [log_ratio for _, log_ratio in nearest]
    return math.fsum(map(math.prod, zip(weights, log_ratios, strict=True))) / sum(weights)


def _interpolate_1d(
    size: float, measurements: Sequence[KernelMeasurement], log_ratios: Sequence[float]
) -> Ratio:
    """Interpolate the log ratio linearly in log size between the two nearest sizes."""
    ratios_by_size = sorted(
        zip((measurement.dims[0] for measurement in measurements), log_ratios, strict=True)
    )
    smaller_points = [pair for pair in ratios_by_size if pair[0] <= size]
    larger_points = [pair for pair in ratios_by_size if pair[0] > size]
    if not smaller_points or not larger_points:
        return (smaller_points[-1] if smaller_points else larger_points[0])[1]
    (lower_size, lower_log_ratio), (upper_size, upper_log_ratio) = (
        smaller_points[-1],
        larger_points[0],
    )
    upper_weight = math.log(size / lower_size) / math.log(upper_size / lower_size)
    return lower_log_ratio + upper_weight * (upper_log_ratio - lower_log_ratio)


def _log_distance(dims: Sequence[float], other_dims: Sequence[float]) -> float:
    pairs = zip(dims, other_dims, strict=True)
    return math.hypot(*(math.log(dim / other_dim) for dim, other_dim in pairs))
