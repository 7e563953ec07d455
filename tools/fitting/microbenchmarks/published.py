"""Build problems from the GEMM tables in `calibration/published`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.attention import attention_kernels
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from tools.fitting.kernels import (
    measured_time,
    parse_gemm_row,
)
from tools.fitting.microbenchmarks.harness import BF16_BYTES
from tools.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    ParamValues,
    group_rows,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

SIMUMAX_TABLES = {"kernels-a100-pcie.csv": "a100-pcie-80gb", "kernels-b200.csv": "b200-sxm-180gb"}
_MIN_KERNEL_TIME = 1e-4  # Python call overhead dominates shorter kernels


def predict_kernel_times(
    device_name: str,
    kernels_by_row: Sequence[Sequence[KernelWork]],
    profile: Profile,
    _: ParamValues,
    precision: str = "bf16",
) -> FloatArray:
    """Return the total time of each row's kernels, none of which has low precision [s]."""
    device = load_device(device_name)
    rates = DeviceRates(device, profile, device.peak[precision], device.peak[precision])
    return np.array(
        [
            sum(analytical_kernel_time(kernel, rates) for kernel in kernels)
            for kernels in kernels_by_row
        ]
    )


def _parse_benchmark_row(row: CsvRow) -> tuple[Sequence[KernelWork], float]:
    kernels, flop = parse_gemm_row(row, BF16_BYTES)
    return kernels, measured_time(row, flop)


def iter_published_problems(
    csv_name: str, kind: str, default_device: str = ""
) -> Iterator[BenchmarkProblem]:
    """Yield a problem that only scores one kind of kernel for each device."""
    all_rows = (
        {"device": default_device, **row} for row in read_csv_rows(PUBLISHED_DIR / csv_name)
    )
    long_rows = (
        row
        for row in all_rows
        if row["kind"] == kind and _parse_benchmark_row(row)[1] >= _MIN_KERNEL_TIME
    )
    for (device_name,), rows in group_rows(long_rows, "device").items():
        if attention_kernels(load_device(device_name)):
            kernels_by_row, times = zip(*map(_parse_benchmark_row, rows), strict=True)
            yield BenchmarkProblem(
                device=device_name,
                label=f"{csv_name} {kind}",
                predict_times=partial(predict_kernel_times, device_name, kernels_by_row),
                measured_times=np.array(times),
                is_held_out=np.ones(len(rows), bool),
                source=f"calibration/published/{csv_name}",
            )
