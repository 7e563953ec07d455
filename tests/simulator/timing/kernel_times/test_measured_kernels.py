"""Look-up and interpolation of measured kernel times."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rehearsal.models.kernel_work import gemm_kernel, memory_kernel
from rehearsal.simulator.profiles.measured_kernels import KernelMeasurement, KernelTable
from rehearsal.simulator.timing.kernel_interpolation import (
    interpolate_kernel_time,
    table_roofline_time,
)

RELU_BYTES = (4000.0, 64_000.0, 8_000_000.0)
RELU_TIMES = (2e-6, 9e-6, 3e-3)
RELU_MEASUREMENTS = tuple(
    KernelMeasurement((size,), 0.0, size, time)
    for size, time in zip(RELU_BYTES, RELU_TIMES, strict=True)
)


def make_gemm(rows, columns, inner):
    dims = {"rows": rows, "columns": columns, "inner": inner, "batch": 1}
    return gemm_kernel("p", **dims, dtype_bytes=4, function="product forward")


def to_measurement(kernel, time):
    dims = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    return KernelMeasurement(dims, kernel.flop, kernel.bytes_accessed, time)


GEMM_MEASUREMENTS = tuple(
    to_measurement(make_gemm(rows, width, width), rows * width * width / 1e10)
    for rows in (8, 64, 512)
    for width in (16, 256)
)
KERNEL_TABLE = KernelTable(
    1e-6, 1e11, 1e10, {"relu": RELU_MEASUREMENTS, "product forward": GEMM_MEASUREMENTS}
)


@pytest.mark.parametrize("point", RELU_MEASUREMENTS)
def test_interpolation_at_a_measured_size_returns_the_measured_time(point):
    kernel = memory_kernel("r", point.bytes_accessed, function="relu")
    assert interpolate_kernel_time(kernel, KERNEL_TABLE) == pytest.approx(point.time)


@given(st.floats(min_value=1.0, max_value=1e10))
def test_interpolated_roofline_ratio_stays_within_measured_range(size):
    ratios = [
        point.time / table_roofline_time(0.0, point.bytes_accessed, KERNEL_TABLE)
        for point in RELU_MEASUREMENTS
    ]
    time = interpolate_kernel_time(memory_kernel("r", size, function="relu"), KERNEL_TABLE)
    ratio = time / table_roofline_time(0.0, size, KERNEL_TABLE)
    assert min(ratios) * 0.999 <= ratio <= max(ratios) * 1.001


def test_measured_gemm_returns_almost_its_measured_time():
    """Neighbouring measurements get below 0.1 % of the interpolation weight: (0.05 / 2.1)^2."""
    time = interpolate_kernel_time(make_gemm(64, 256, 256), KERNEL_TABLE)
    assert time == pytest.approx(64 * 256 * 256 / 1e10, rel=0.01)


def test_interpolation_returns_none_for_kernel_without_measurements():
    assert (
        interpolate_kernel_time(memory_kernel("g", 1000.0, function="gelu"), KERNEL_TABLE) is None
    )
    assert interpolate_kernel_time(memory_kernel("g", 1000.0), KERNEL_TABLE) is None
