"""Build fit problems from dense GEMM benchmarks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.models.kernel_work import (
    KernelWork,
    gemm_kernel,
)
from rehearsal.simulator.planning.precision.low_precision import peak_dtype_for
from rehearsal.simulator.profiles.profile import Profile
from tools.fitting.microbenchmarks.gemm_tables import (
    GEMM_RANGES,
    LOW_PRECISION_RANGES,
    OPERAND_BYTES,
    iter_table_problems,
)
from tools.fitting.microbenchmarks.harness import (
    AICONFIGURATOR_SOURCE,
    BF16_BYTES,
    BURST_RANGES,
    HARNESS_RANGES,
    VIDUR_SOURCE,
    burst_kernel_time,
    device_rates,
    harness_time,
)
from tools.fitting.microbenchmarks.problem import (
    MICROSECOND,
    BenchmarkProblem,
    FittedRates,
    ParamValues,
    column,
    group_rows,
    held_out_mask,
    median_times,
)
from tools.fitting.microbenchmarks.published import (
    SIMUMAX_TABLES,
    iter_published_problems,
)
from tools.fitting.published_tables import CsvRow, read_csv_rows

_SCORED_ONLY = frozenset({"h200-sxm-141gb"})
"""The H200 takes the rates of the H100, whose processor and power limit it has.

Its own sweep sustains 4 % less, but that is a difference between two machines: the H200 of
`calibration/gpu_jobs` runs faster than either sweep predicts.
"""


def _gemm_work(m: Any, n: Any, k: Any, operand_bytes: float | None = None) -> KernelWork:
    return gemm_kernel(
        "",
        rows=m,
        columns=n,
        inner=k,
        batch=1,
        dtype_bytes=BF16_BYTES,
        operand_bytes=operand_bytes,
    )


def _bf16_gemm_times(
    device_name: str, kernel: KernelWork, profile: Profile, setup: ParamValues
) -> Any:
    return burst_kernel_time(kernel, device_rates(device_name, profile), setup.get("burst", 0.0))


def _low_precision_gemm_times(
    device_name: str, peak_dtype: str, kernel: KernelWork, profile: Profile, setup: ParamValues
) -> Any:
    rates = device_rates(device_name, profile, peak_dtype)
    cast_time = harness_time((BF16_BYTES + 1) * kernel.rows * kernel.inner, rates, setup)
    return burst_kernel_time(kernel, rates, setup["burst"]) + cast_time


def iter_gemm_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield a dense GEMM fit problem per dtype and device, holding out some weight shapes."""
    rows_by_dtype_and_device = group_rows(
        read_csv_rows(folder / "kernels/products.csv"), "format", "device"
    )
    for (dtype, device_name), all_rows in rows_by_dtype_and_device.items():
        device_rows = _per_tensor_rows(all_rows) if dtype == "fp8" else all_rows
        m = column(device_rows, "rows")
        n = column(device_rows, "columns")
        k = column(device_rows, "inner")
        section = dtype.replace("_", "-")
        kernel = _gemm_work(m, n, k, OPERAND_BYTES.get(section))
        problem = BenchmarkProblem(
            device=device_name,
            label=f"GEMM {section}",
            predict_times=partial(_bf16_gemm_times, device_name, kernel),
            measured_times=median_times(device_rows),
            is_held_out=held_out_mask(device_rows, "columns", "inner"),
            section="gemm",
            source=AICONFIGURATOR_SOURCE,
            ranges=GEMM_RANGES,
            setup=BURST_RANGES,
        )
        if section != "bf16":
            peak_dtype = peak_dtype_for(section)
            problem = problem._replace(
                predict_times=partial(_low_precision_gemm_times, device_name, peak_dtype, kernel),
                section=section,
                ranges=LOW_PRECISION_RANGES,
                setup=BURST_RANGES | HARNESS_RANGES,
                profile_options={"precision": section},
            )
        yield problem._replace(section="", ranges={}) if device_name in _SCORED_ONLY else problem
    block_rows = read_csv_rows(folder / "kernels/block-forward.csv")
    for (device_name,), device_rows in group_rows(block_rows, "device").items():
        if ("bf16", device_name) not in rows_by_dtype_and_device:
            yield _mlp_gemm_problem(device_name, device_rows)


def _per_tensor_rows(rows: Sequence[CsvRow]) -> Sequence[CsvRow]:
    """Keep TensorRT-LLM's FP8 times, if there are any.

    It scales per tensor, as training libraries do, and its rates agree with those of cuBLASLt
    alone. SGLang and vLLM use kernels of their own, which are a fifth slower on Blackwell.
    """
    return [{**row, "sglang_us": "", "vllm_us": ""} for row in rows if row["trtllm_us"]] or rows


def _mlp_gemm_problem(device_name: str, rows: Sequence[CsvRow]) -> BenchmarkProblem:
    """Return the fit problem for a gated MLP's two GEMMs on one tensor-parallel rank."""
    hidden_size = column(rows, "hidden")
    ffn_size = column(rows, "feed_forward") / column(rows, "tensor")
    kernel = _gemm_work(
        np.tile(column(rows, "tokens"), 2),
        np.concatenate([2 * ffn_size, hidden_size]),
        np.concatenate([hidden_size, ffn_size]),
    )
    times = np.concatenate([column(rows, "up_us"), column(rows, "down_us")])
    return BenchmarkProblem(
        device=device_name,
        label="GEMM bf16",
        predict_times=partial(_bf16_gemm_times, device_name, kernel),
        measured_times=times * MICROSECOND,
        is_held_out=np.tile(held_out_mask(rows, "feed_forward", "tensor"), 2),
        section="gemm",
        source=VIDUR_SOURCE,
        ranges=GEMM_RANGES,
    )


def iter_problems(folder: Path, _: FittedRates) -> Iterator[BenchmarkProblem]:
    """Yield all dense GEMM problems, bf16 first, because the other formats build on it."""
    sweeps = sorted(iter_gemm_problems(folder), key=lambda problem: problem.section != "gemm")
    yield from sweeps
    yield from iter_table_problems(folder, {problem.device for problem in sweeps})
    for csv_name, device_name in SIMUMAX_TABLES.items():
        yield from iter_published_problems(csv_name, "product", device_name)
