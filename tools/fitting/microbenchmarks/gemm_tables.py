"""Build fit problems from small tables of GEMM rates, which have several sources per device."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.models.kernel_work import KernelWork, gemm_kernel
from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype, peak_flops
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.gemm import FP32_SECTION
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.simulator.timing.kernel_times.gemm import is_unaligned_bmm
from rehearsal.units import parse_quantity
from tools.fitting.microbenchmarks.harness import BF16_BYTES, FP32_BYTES
from tools.fitting.microbenchmarks.problem import (
    BenchmarkProblem,
    ParamRange,
    ParamValues,
    column,
    group_rows,
    range_in_unit,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

GEMM_RANGES = {
    "matrix_efficiency": ParamRange(0.8, 0.3, 1.0),
    "sustained_efficiency": ParamRange(0.7, 0.3, 1.0),
    "kernel_time": range_in_unit("us", 3, 1, 10),
    "tile_time": range_in_unit("us", 1, 0.01, 20),
    "wave_rounding": ParamRange(0.5, 0.01, 1.0),
}
LOW_PRECISION_RANGES = {
    "narrow_efficiency": ParamRange(0.9, 0.2, 1.05),
    # Few rows are long enough to show the power limit. After 10,000 warm-up calls, FP8 reaches 0.95
    # to 1.07 times the fraction of peak that bf16 sustains (Azure/AI-benchmarking-guide).
    "narrow_sustained": ParamRange(1.0, 0.5, 1.02),
    "narrow_tile_time": GEMM_RANGES["tile_time"],
}
OPERAND_BYTES = {"fp8": 1.0, "fp8-block": 1.0, "nvfp4": 0.5}

_PUBLISHED_TABLES = ("gemms-data-centre.csv", "gemms-workstation-32-bit.csv")
_PRECISIONS = ("bf16", *OPERAND_BYTES, "tf32", "fp32")
_KERNEL_TIME_RANGE = range_in_unit("us", 3, 2, 4)  # as in the sweeps
_TYPICAL_TILE_TIME = range_in_unit("us", 1.5, 0.5, 3)
_LAUNCH_RANGES = {"launch": range_in_unit("us", 2, 0.1, 10)}  # of benchmarks that time the host too
_FP32_FIELDS = {"sustained_efficiency": 1.0, "vector_efficiency": 1.0}
_UNALIGNED_RANGES = {"unaligned_slowdown": ParamRange(2.0, 1.0, 10.0)}
_CAST_RANGES = {"passes": ParamRange(1.3, 1.0, 2.0)}  # finding the maximum may take a pass
_BURST_ONLY_DEVICES = frozenset({"gh200-96gb", "rtx-a6000"})  # too few rows to find the power limit
_MAX_SMALL_GEMM_FLOP = 2 * 2048**3  # only these show the cost of tiles and launches
_MIN_ROWS_TO_HOLD_OUT = 6
_HOLD_OUT_EVERY = 3
_TFLOPS = parse_quantity("1 TFLOP/s", "FLOP/s")


def iter_table_problems(folder: Path, swept_devices: set[str]) -> Iterator[BenchmarkProblem]:
    """Yield a problem per device and precision, each after those that it builds on.

    `swept_devices` have a full sweep of shapes up to 16 bits, so such rows here are only scored.
    """
    rows = [row for name in _PUBLISHED_TABLES for row in read_csv_rows(PUBLISHED_DIR / name)]
    rows += _component_rows(folder / "components/gemm.csv")
    rows = [{key.replace("_", "-"): cell for key, cell in row.items()} for row in rows]
    for precision in _PRECISIONS:
        groups = group_rows((row for row in rows if row.get(precision)), "device").items()
        for (name,), device_rows in sorted(groups, key=lambda group: -_count_shapes(group[1])):
            if precision == "bf16" and name in swept_devices | _BURST_ONLY_DEVICES:
                yield from _iter_swept_device_problems(device_rows)
            elif precision == "tf32" or (precision != "fp32" and name in swept_devices):
                yield _scoring_problem(precision, device_rows)
            else:
                yield _fitting_problem(precision, device_rows)


def _iter_swept_device_problems(rows: Sequence[CsvRow]) -> Iterator[BenchmarkProblem]:
    """Score a device's aligned bf16 rows, and fit the slowdown of the unaligned ones."""
    if aligned_rows := [row for row in rows if not _is_unaligned(row)]:
        yield _scoring_problem("bf16", aligned_rows)
    if unaligned_rows := list(filter(_is_unaligned, rows)):
        yield _scoring_problem("bf16", unaligned_rows)._replace(
            section="gemm",
            label="GEMM bf16, unaligned",
            ranges=_UNALIGNED_RANGES,
            is_held_out=np.arange(len(unaligned_rows)) >= len(unaligned_rows) / 2,
        )


def _has_only_cubes(rows: Sequence[CsvRow]) -> bool:
    """Return whether the small GEMMs are all cubes, which confound tile and launch overheads."""
    small_rows = (row for row in rows if _gemm_work([row], "bf16").flop <= _MAX_SMALL_GEMM_FLOP)
    return all(row["rows"] == row["columns"] == row["inner"] for row in small_rows)


def _is_unaligned(row: CsvRow) -> bool:
    return bool(is_unaligned_bmm(_gemm_work([row], "bf16")))


def _component_rows(path: Path) -> list[CsvRow]:
    """Read the forward rows of a table that has one bf16 rate per row, at the stock power limit."""
    return [
        {**row, "batch": "1", "quantizes": "", "bf16": row["tflops"]}
        for row in read_csv_rows(path)
        if row["direction"] == "forward" and not row["note"].startswith("limited to")
    ]


def _count_shapes(rows: Sequence[CsvRow]) -> int:
    return len(group_rows(rows, "rows", "columns", "inner"))


def _gemm_work(rows: Sequence[CsvRow], precision: str) -> KernelWork:
    return gemm_kernel(
        "",
        rows=column(rows, "rows"),
        columns=column(rows, "columns"),
        inner=column(rows, "inner"),
        batch=column(rows, "batch"),
        dtype_bytes=FP32_BYTES if precision in {"tf32", "fp32"} else BF16_BYTES,
        operand_bytes=OPERAND_BYTES.get(precision),
    )


def _gemm_times(
    precision: str, rows: Sequence[CsvRow], profile: Profile, setup: ParamValues
) -> Any:
    """Return the times of one device's rows, with the casts that their benchmarks include."""
    device = load_device(rows[0]["device"])
    kernel = _gemm_work(rows, precision)
    peaks = device.peak[high_precision_dtype(precision)], peak_flops(device, precision)
    rates = DeviceRates(device, profile, *peaks)
    times: Any = analytical_kernel_time(kernel, rates) + setup.get("launch", 0.0)
    if precision not in OPERAND_BYTES:
        return times
    for operands, length in ({"input", "both"}, kernel.rows), ({"both"}, kernel.columns):
        cast_bytes = (BF16_BYTES + OPERAND_BYTES[precision]) * length * kernel.inner
        cast_time = profile.kernel_time + setup.get("passes", 1.0) * cast_bytes / rates.bandwidth
        times = times + cast_time * np.array([row["quantizes"] in operands for row in rows])
    return times


def _scoring_problem(precision: str, rows: Sequence[CsvRow]) -> BenchmarkProblem:
    """Return a problem that fits nothing and scores all rows."""
    sources = sorted({row["source"] for row in rows})
    return BenchmarkProblem(
        device=rows[0]["device"],
        label=f"GEMM {precision}, not fitted",
        source=", ".join(sources),
        predict_times=partial(_gemm_times, precision, rows),
        measured_times=_gemm_work(rows, precision).flop / (column(rows, precision) * _TFLOPS),
        is_held_out=np.ones(len(rows), bool),
        profile_options={"precision": precision},
        # Two commits of a repository are one source; two issues are two machines.
        row_sources=[row["source"].partition("@")[0] for row in rows],
    )


def _fitting_problem(precision: str, rows: Sequence[CsvRow]) -> BenchmarkProblem:
    """Return a problem that fits the coefficients of a precision."""
    is_held_out = np.arange(len(rows)) % _HOLD_OUT_EVERY == 1
    problem = _scoring_problem(precision, rows)._replace(
        label=f"GEMM {precision}", is_held_out=is_held_out & (len(rows) >= _MIN_ROWS_TO_HOLD_OUT)
    )
    if precision == "fp32":
        ranges = {"matrix_efficiency": ParamRange(0.7, 0.2, 1.1)}
        return problem._replace(section=FP32_SECTION, ranges=ranges, fixed=_FP32_FIELDS)
    setup = _LAUNCH_RANGES if _has_only_cubes(rows) else {}
    if precision in OPERAND_BYTES:
        ranges = LOW_PRECISION_RANGES
        return problem._replace(section=precision, ranges=ranges, setup=setup | _CAST_RANGES)
    return problem._replace(section="gemm", ranges=_bf16_ranges(rows), setup=setup)


def _bf16_ranges(rows: Sequence[CsvRow]) -> Mapping[str, ParamRange]:
    """Return the coefficients that a device's rows determine; it inherits the others."""
    # A few rows cannot always tell the burst from the sustained rate, so both start at the best
    # rate that was seen.
    best = float(column(rows, "bf16").max()) * _TFLOPS / load_device(rows[0]["device"]).peak["bf16"]
    ranges = {
        "matrix_efficiency": ParamRange(1.01 * best, best, 1.15 * best),
        "sustained_efficiency": ParamRange(best, 0.5 * best, 1.15 * best),
    }
    if np.min(_gemm_work(rows, "bf16").flop) <= _MAX_SMALL_GEMM_FLOP:
        ranges = GEMM_RANGES | ranges | {"kernel_time": _KERNEL_TIME_RANGE}
        if _has_only_cubes(rows):
            ranges["tile_time"] = _TYPICAL_TILE_TIME
    return ranges | (_UNALIGNED_RANGES if any(map(_is_unaligned, rows)) else {})
