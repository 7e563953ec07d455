"""Fit problems from the published training benchmarks, which include backward.

Their dense GEMMs are only scored. They supply what the microbenchmarks lack: the attention backward
pass, older attention kernels, and grouped GEMMs on Ampere.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from rehearsal.calibration.fitting.kernels import (
    PUBLISHED_DIR,
    measured_time,
    parse_attention_row,
    parse_gemm_row,
)
from rehearsal.calibration.fitting.microbenchmarks.kernels import (
    ATTENTION_RANGES,
    GROUPED_GEMM_RANGES,
    device_rates,
)
from rehearsal.calibration.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    CsvRow,
    ParamRange,
    ParamValues,
    group_rows,
    held_out_mask,
    read_csv_rows,
)
from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.pricing.kernels import analytical_kernel_time
from rehearsal.topologies.catalogue import get_device
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.topologies.kernel_rates import attention_kernels
from rehearsal.topologies.profile import Profile

PUBLISHED_PREFIX = "calibration/published"
_TABLES = {  # default device and attention kernel
    "kernels-a100-pcie.csv": ("a100-pcie-80gb", ""),
    "kernels-b200.csv": ("b200-sxm-180gb", "cudnn"),
    "flash-attention.csv": ("", "flash-2"),
    "flash-attention-2022.csv": ("", "flash-1"),
    "attention-2026.csv": ("", "cudnn"),
}
_BACKWARD_RANGES = {"attention_backward": ParamRange(1.0, 0.3, 2.0)}
_FORWARD_BACKWARD_RANGES = {
    key: ATTENTION_RANGES[key] for key in ("attention_efficiency", "attention_ramp")
}
_DEVICES_WITHOUT_MOE_DATA = {"a100-pcie-80gb"}  # no Ampere GPU was timed with balanced experts
_MIN_TIME = 1e-4  # Python call overhead dominates shorter kernels
_MEASURED_FORWARD = {("ampere", "flash-2"), ("hopper", "cudnn"), ("blackwell", "cudnn")}


def _predict_times(
    device_name: str,
    kernels_by_row: Sequence[Sequence[KernelWork]],
    profile: Profile,
    _: ParamValues,
) -> FloatArray:
    rates = device_rates(device_name, profile)
    return np.array(
        [
            sum(analytical_kernel_time(kernel, rates) for kernel in kernels)
            for kernels in kernels_by_row
        ]
    )


def _parse_row(row: CsvRow) -> tuple[Sequence[KernelWork], float]:
    is_attention = row["kind"] == "attention"
    kernels, flop = parse_attention_row(row) if is_attention else parse_gemm_row(row, 2.0)
    return kernels, measured_time(row, flop)


def training_kernel_problems() -> Iterator[BenchmarkProblem]:
    """Yield a problem per table, device and kind. Without ranges it is only scored."""
    for table, (default_device, kernel_name) in _TABLES.items():
        all_rows = (
            {"device": default_device, **row} for row in read_csv_rows(PUBLISHED_DIR / table)
        )
        long_rows = (row for row in all_rows if _parse_row(row)[1] >= _MIN_TIME)
        for (device_name, kind), rows in group_rows(long_rows, "device", "kind").items():
            if not attention_kernels(get_device(device_name)):
                continue
            kernels_by_row, times = zip(*map(_parse_row, rows), strict=True)
            section, ranges, is_held_out = "", {}, np.ones(len(rows), bool)
            if kind == "attention" and kernel_name:
                section, architecture = kernel_name, get_device(device_name).architecture
                has_forward = (architecture, kernel_name) in _MEASURED_FORWARD
                ranges = _BACKWARD_RANGES if has_forward else _FORWARD_BACKWARD_RANGES
                is_held_out = held_out_mask(rows, "tokens", "heads", "key_width")
            elif kind == "grouped" and device_name in _DEVICES_WITHOUT_MOE_DATA:
                section, ranges = "grouped", GROUPED_GEMM_RANGES
                is_held_out = held_out_mask(rows, "batch", "rows", "columns", "inner")
            yield BenchmarkProblem(
                device=device_name,
                section=section,
                label=f"{table} {kind}",
                source=f"{PUBLISHED_PREFIX}/{table}",
                ranges=ranges,
                setup={},
                predict_times=partial(_predict_times, device_name, kernels_by_row),
                measured_times=np.array(times),
                is_held_out=is_held_out,
            )
