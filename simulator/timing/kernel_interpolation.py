"""Kernel times interpolated from measurements on the device.

The nearest measured kernels of the same function give the ratio of actual time to roofline time.
Distance is Euclidean in the logarithms of all dimensions. A kernel whose only dimension is its
bytes is interpolated between its two neighbours.

Limits: outside the measured range, the nearest ratio is kept. Cache residency is that of the
measurement.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.profiles.measured_kernels import (
    COPY_FUNCTION,
    GEMM_PREFIX,
    KernelMeasurement,
    KernelTable,
)
from rehearsal.units import Bytes, Flop, Ratio, Seconds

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
    ratios = (
        point.time / table_roofline_time(point.flop, point.bytes_accessed, table)
        for point in measurements
    )
    roofline_time = table_roofline_time(kernel.flop, kernel.bytes_accessed, table)
    return roofline_time * _interpolate_ratio(kernel_dims(kernel), measurements, ratios)


def interpolate_slowdown(kernel: KernelWork, table: KernelTable) -> Ratio:
    """Return how much slower a kernel is on the measured machine than at the built-in rates.

    A kernel of a kind that was not timed, such as an FP8 or grouped GEMM or a fused norm, shares
    the slowdown of the hardware that limits it: that of all GEMMs, or of the copy.
    """
    slowdowns = table.slowdowns.get(kernel.function)
    dims = kernel_dims(kernel)
    if slowdowns and not kernel.is_low_precision:
        measurements = table.points[kernel.function]
        if len(dims) == len(measurements[0].dims):
            return _interpolate_ratio(dims, measurements, slowdowns)
    return _mean_slowdown(table, GEMM_PREFIX if kernel.flop else COPY_FUNCTION)


def kernel_dims(kernel: KernelWork) -> tuple[float, ...]:
    """Return the dimensions that distinguish kernels of the same function."""
    if shape := kernel.conv_shape:
        height, width = shape.output_size
        filter_height, filter_width = shape.kernel_size
        num_pixels = height * width
        num_taps = filter_height * filter_width
        channel_dims = (shape.groups, shape.channels_in, shape.channels_out)
        return (shape.samples, *channel_dims, num_taps, shape.stride, num_pixels)
    if kernel.kind in {"matrix", "attention", "local"}:
        return (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    return (kernel.bytes_accessed,)


def table_roofline_time(flop: Flop, size: Bytes, table: KernelTable) -> Seconds:
    """Return launch time + max(F / rate, S / bandwidth) at the measured device's rates."""
    return table.start + max(flop / table.rate, size / table.bandwidth)


def _interpolate_ratio(
    dims: Sequence[float], measurements: Sequence[KernelMeasurement], ratios: Iterable[Ratio]
) -> Ratio:
    """Interpolate a ratio that is known for each of the measurements."""
    log_ratios = [math.log(ratio) for ratio in ratios]
    if len(dims) == 1:
        return math.exp(_interpolate_1d(dims[0], measurements, log_ratios))
    distances = (_log_distance(dims, measurement.dims) for measurement in measurements)
    return math.exp(_inverse_distance_mean(zip(distances, log_ratios, strict=True)))


def _mean_slowdown(table: KernelTable, prefix: str) -> Ratio:
    """Return the slowdown of all functions with a prefix together; 1 if there are none."""
    times = [
        (point.time, point.time / slowdown)
        for function, slowdowns in table.slowdowns.items()
        if function.startswith(prefix)
        for point, slowdown in zip(table.points[function], slowdowns, strict=True)
    ]
    return sum(time for time, _ in times) / sum(built_in for _, built_in in times) if times else 1.0


def _inverse_distance_mean(neighbours: Iterable[tuple[float, float]]) -> float:
    """Average the log ratios of the nearest neighbours, weighted by 1 / distance²."""
    nearest = sorted(neighbours)[:NUM_NEIGHBOURS]
    weights = [1 / (distance + _DISTANCE_OFFSET) ** 2 for distance, _ in nearest]
    terms = (weight * log_ratio for weight, (_, log_ratio) in zip(weights, nearest, strict=True))
    return math.fsum(terms) / sum(weights)


def _interpolate_1d(
    size: float, measurements: Sequence[KernelMeasurement], log_ratios: Sequence[float]
) -> Ratio:
    """Interpolate the log ratio linearly in log size between the two nearest sizes."""
    ratios_by_size = sorted(
        zip((measurement.dims[0] for measurement in measurements), log_ratios, strict=True)
    )
    index = bisect_right(ratios_by_size, size, key=itemgetter(0))
    if index in {0, len(ratios_by_size)}:
        return ratios_by_size[max(index - 1, 0)][1]
    lower_size, lower_log_ratio = ratios_by_size[index - 1]
    upper_size, upper_log_ratio = ratios_by_size[index]
    upper_weight = math.log(size / lower_size) / math.log(upper_size / lower_size)
    return lower_log_ratio + upper_weight * (upper_log_ratio - lower_log_ratio)


def _log_distance(dims: Sequence[float], other_dims: Sequence[float]) -> float:
    pairs = zip(dims, other_dims, strict=True)
    return math.hypot(*(math.log(dim / other_dim) for dim, other_dim in pairs))
