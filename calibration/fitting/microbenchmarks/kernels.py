"""Build fit problems from GEMM, attention, MoE and element-wise benchmarks.

Times come from the simulator's kernel formulas, vectorized over table columns. Extra work in a
benchmark's harness (casts, KV cache writes, routing) is modelled as memory traffic, with nuisance
parameters that are not saved.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from rehearsal.calibration.fitting.microbenchmarks.problem import (
    MICROSECOND,
    BenchmarkProblem,
    CsvRow,
    ParamRange,
    ParamValues,
    column,
    group_rows,
    held_out_mask,
    median_times,
    range_in_unit,
    read_csv_rows,
)
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.kernel_work import (
    AttentionWork,
    KernelWork,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)
from rehearsal.simulator.pricing.analytical_kernel_times import DeviceRates, analytical_kernel_time
from rehearsal.topologies.catalogue import get_device
from rehearsal.topologies.kernel_rates import attention_kernels
from rehearsal.topologies.profile import Profile

AICONFIGURATOR_SOURCE = "ai-dynamo/aiconfigurator @095f58a5 (Apache-2.0)"
_VIDUR_SOURCE = "microsoft/vidur @7d47513 (MIT)"
_NEUSIGHT_SOURCE = "sitar-lab/NeuSight @6945927 (MIT)"

_GEMM_RANGES = {
    "matrix_efficiency": ParamRange(0.8, 0.3, 1.0),
    "sustained_efficiency": ParamRange(0.7, 0.3, 1.0),
    "kernel_time": range_in_unit("us", 3, 1, 10),
    "tile_time": range_in_unit("us", 1, 0.01, 20),
    "wave_rounding": ParamRange(0.5, 0.01, 1.0),
}
_BANDWIDTH_RANGES = {"memory_efficiency": ParamRange(0.75, 0.3, 1.0)}
_LOW_PRECISION_RANGES = {
    "narrow_efficiency": ParamRange(0.9, 0.2, 1.05),
    "narrow_sustained": ParamRange(1.0, 0.5, 1.3),
    "narrow_tile_time": _GEMM_RANGES["tile_time"],
}
# Tight bounds: few kernels are long enough to tell the burst from the sustained rate.
_BURST_RANGES = {"burst": range_in_unit("us", 200, 100, 300)}
_HARNESS_RANGES = {
    "launch": range_in_unit("us", 4, 0.1, 200),
    "passes": ParamRange(1.0, 0.01, 20.0),
}
ATTENTION_RANGES = {
    "attention_efficiency": ParamRange(0.7, 0.1, 1.0),
    "hidden_functions": ParamRange(0.5, 0.001, 1.0),
    "attention_ramp": ParamRange(0.5, 0.001, 8.0),
    "attention_sustained": ParamRange(0.6, 0.2, 1.0),
    "attention_tail": ParamRange(0.3, 0.001, 1.0),
}
GROUPED_GEMM_RANGES = {
    "grouped_efficiency": ParamRange(0.9, 0.3, 1.0),
    "grouped_overlap": ParamRange(0.5, 0.001, 1.0),
}
_LOW_PRECISION_FORMATS = {  # profile section, dtype of the peak rate, operand bytes
    "fp8": ("fp8", "fp8", 1.0),
    "fp8_block": ("fp8-block", "fp8", 1.0),
    "nvfp4": ("nvfp4", "fp4", 0.5),
}
_MEMORY_PASSES = {"add": 3, "gelu": 2}  # reads and writes per element
_BF16_BYTES, _FP32_BYTES = 2.0, 4.0


def device_rates(
    device_name: str, profile: Profile, low_precision_dtype: str = "bf16"
) -> DeviceRates:
    """Return the BF16 rates of a catalogue device under a profile."""
    peaks = get_device(device_name).peak
    return DeviceRates(get_device(device_name), profile, peaks["bf16"], peaks[low_precision_dtype])


def burst_kernel_time(kernel: KernelWork, rates: DeviceRates, burst: float) -> Any:
    """Return a kernel's time with up to `burst` seconds of its throttling delay removed."""
    unthrottled_profile = replace(rates.profile, sustained_efficiency=1.0, attention_sustained=0.0)
    unthrottled_time = analytical_kernel_time(kernel, replace(rates, profile=unthrottled_profile))
    return np.maximum(unthrottled_time, analytical_kernel_time(kernel, rates) - burst)


def _harness_time(num_bytes: Any, rates: DeviceRates, setup: ParamValues) -> Any:
    """Return the time of the benchmark's extra kernels, which move `num_bytes`."""
    return setup["launch"] + setup["passes"] * num_bytes / rates.bandwidth


def _gemm_work(m: Any, n: Any, k: Any, operand_bytes: float | None = None) -> KernelWork:
    return gemm_kernel(
        "",
        rows=m,
        columns=n,
        inner=k,
        batch=1,
        dtype_bytes=_BF16_BYTES,
        operand_bytes=operand_bytes,
    )


def _memory_bound_times(device_name: str, num_bytes: Any, profile: Profile, _: ParamValues) -> Any:
    return analytical_kernel_time(memory_kernel("", num_bytes), device_rates(device_name, profile))


def iter_elementwise_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield fit problems for element-wise kernels on tensors far larger than the L2 cache.

    The kernels of a transformer block are only scored: its adds hit the cache, and its norms and
    activations are specific to one serving library.
    """
    block_rows = read_csv_rows(folder / "block-forward.csv")
    for (device_name,), device_rows in group_rows(block_rows, "device").items():
        hidden_size = column(device_rows, "hidden")
        ffn_size = column(device_rows, "feed_forward") / column(device_rows, "tensor")
        is_held_out = held_out_mask(device_rows, "hidden", "tokens")
        for kernel_name, elements_accessed in (
            ("add", 3 * hidden_size),
            ("activation", 3 * ffn_size),
            ("norm", 2 * hidden_size),
        ):
            predict = partial(
                _memory_bound_times,
                device_name,
                _BF16_BYTES * elements_accessed * column(device_rows, "tokens"),
            )
            times = column(device_rows, f"{kernel_name}_us") * MICROSECOND
            label = f"element-wise {kernel_name}"
            yield BenchmarkProblem(
                device_name,
                "elementwise",
                label,
                _VIDUR_SOURCE,
                {},
                {},
                predict,
                times,
                is_held_out,
            )
    operator_rows = read_csv_rows(folder / "elementwise-fp32.csv")
    streaming_rows = (row for row in operator_rows if row["function"] in _MEMORY_PASSES)
    for (device_name,), device_rows in group_rows(streaming_rows, "device").items():
        if attention_kernels(get_device(device_name)):
            passes = np.array([_MEMORY_PASSES[row["function"]] for row in device_rows])
            num_bytes = (
                _FP32_BYTES * passes * column(device_rows, "rows") * column(device_rows, "columns")
            )
            times = column(device_rows, "time_us") * MICROSECOND
            predict = partial(_memory_bound_times, device_name, num_bytes)
            is_held_out = held_out_mask(device_rows, "rows", "columns")
            yield BenchmarkProblem(
                device_name,
                "elementwise",
                "element-wise",
                _NEUSIGHT_SOURCE,
                _BANDWIDTH_RANGES,
                {},
                predict,
                times,
                is_held_out,
            )


def _bf16_gemm_times(
    device_name: str, kernel: KernelWork, profile: Profile, setup: ParamValues
) -> Any:
    return burst_kernel_time(kernel, device_rates(device_name, profile), setup.get("burst", 0.0))


def _low_precision_gemm_times(
    device_name: str, peak_dtype: str, kernel: KernelWork, profile: Profile, setup: ParamValues
) -> Any:
    rates = device_rates(device_name, profile, peak_dtype)
    cast_time = _harness_time((_BF16_BYTES + 1) * kernel.rows * kernel.inner, rates, setup)
    return burst_kernel_time(kernel, rates, setup["burst"]) + cast_time


def iter_gemm_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield a dense GEMM fit problem per dtype and device, holding out some weight shapes."""
    rows_by_dtype_and_device = group_rows(
        read_csv_rows(folder / "products.csv"), "format", "device"
    )
    for (dtype, device_name), device_rows in rows_by_dtype_and_device.items():
        shape = [column(device_rows, key) for key in ("rows", "columns", "inner")]
        times_and_split = median_times(device_rows), held_out_mask(device_rows, "columns", "inner")
        if dtype == "bf16":
            predict = partial(_bf16_gemm_times, device_name, _gemm_work(*shape))
            yield BenchmarkProblem(
                device_name,
                "gemm",
                "GEMM bf16",
                AICONFIGURATOR_SOURCE,
                _GEMM_RANGES,
                _BURST_RANGES,
                predict,
                *times_and_split,
            )
            continue
        section, peak_dtype, operand_bytes = _LOW_PRECISION_FORMATS[dtype]
        kernel = _gemm_work(shape[0], shape[1], shape[2], operand_bytes)
        predict = partial(_low_precision_gemm_times, device_name, peak_dtype, kernel)
        label, setup = f"GEMM {section}", _BURST_RANGES | _HARNESS_RANGES
        yield BenchmarkProblem(
            device_name,
            section,
            label,
            AICONFIGURATOR_SOURCE,
            _LOW_PRECISION_RANGES,
            setup,
            predict,
            *times_and_split,
        )
    block_rows = read_csv_rows(folder / "block-forward.csv")
    for (device_name,), device_rows in group_rows(block_rows, "device").items():
        if ("bf16", device_name) not in rows_by_dtype_and_device:
            yield _mlp_gemm_problem(device_name, device_rows)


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
    is_held_out = np.tile(held_out_mask(rows, "feed_forward", "tensor"), 2)
    predict = partial(_bf16_gemm_times, device_name, kernel)
    return BenchmarkProblem(
        device_name,
        "gemm",
        "GEMM bf16",
        _VIDUR_SOURCE,
        _GEMM_RANGES,
        {},
        predict,
        times * MICROSECOND,
        is_held_out,
    )


def _attention_work(rows: Sequence[CsvRow]) -> KernelWork:
    """Combine all benchmarked attention forward kernels into one with array-valued fields."""
    kernels: list[KernelWork] = []
    for row in rows:
        num_heads, seq_len, head_dim = (int(row[key]) for key in ("heads", "tokens", "width"))
        window_fraction = min(int(row["window"]) or seq_len, seq_len) / seq_len
        unmasked_fraction = window_fraction * (2 - window_fraction)
        attention = FlashAttention(
            "", num_heads, seq_len, head_dim, is_causal=True, window_fraction=unmasked_fraction
        )
        kernels += attention.forward(ShardSpec(float(row["batch"])))
    attention_works = [kernel.attention for kernel in kernels]
    fields = ("heads", "unmasked_fraction", "flop", "special_ops", "exposed_bytes")
    stacked: Any = {
        key: np.array([getattr(attention_work, key) for attention_work in attention_works])
        for key in fields
    }
    seq_len = column(rows, "tokens")
    return replace(kernels[0], rows=seq_len, columns=seq_len, attention=AttentionWork(**stacked))


def _attention_times(
    device_name: str, kernel: KernelWork, kv_cache_bytes: Any, profile: Profile, setup: ParamValues
) -> Any:
    rates = device_rates(device_name, profile)
    attention_time = burst_kernel_time(kernel, rates, setup["burst"])
    return attention_time + _harness_time(kv_cache_bytes, rates, setup)


def iter_attention_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield an attention-forward fit problem per device, holding out some shapes."""
    all_rows = read_csv_rows(folder / "attention-forward.csv")
    for (device_name,), device_rows in group_rows(all_rows, "device").items():
        kv_shape_columns = ("batch", "tokens", "kv_heads", "width")
        kv_cache_bytes = (
            4
            * _BF16_BYTES
            * np.prod([column(device_rows, key) for key in kv_shape_columns], axis=0)
        )
        predict = partial(
            _attention_times, device_name, _attention_work(device_rows), kv_cache_bytes
        )
        is_held_out = held_out_mask(device_rows, "tokens", "heads", "width", "window")
        kernel_name = attention_kernels(get_device(device_name))[0]
        yield BenchmarkProblem(
            device_name,
            kernel_name,
            "attention forward",
            AICONFIGURATOR_SOURCE,
            ATTENTION_RANGES,
            _BURST_RANGES | _HARNESS_RANGES,
            predict,
            median_times(device_rows),
            is_held_out,
        )


def _expert_times(
    device_name: str,
    kernels: Sequence[KernelWork],
    bytes_accessed: Any,
    profile: Profile,
    setup: ParamValues,
) -> Any:
    rates = device_rates(device_name, profile)
    gemm_time = sum(burst_kernel_time(kernel, rates, setup["burst"]) for kernel in kernels)
    return gemm_time + _harness_time(bytes_accessed, rates, setup)


def iter_expert_problems(folder: Path) -> Iterator[BenchmarkProblem]:
    """Yield a grouped-GEMM fit problem per device, from MoE runs with balanced routing."""
    all_rows = read_csv_rows(folder / "experts-forward.csv")
    balanced_rows = (row for row in all_rows if row["routing"] == "balanced")
    for (device_name,), device_rows in group_rows(balanced_rows, "device").items():
        hidden_size, ffn_size = column(device_rows, "hidden"), column(device_rows, "expert_width")
        num_experts = column(device_rows, "experts")
        tokens_per_expert = (
            column(device_rows, "tokens") * column(device_rows, "top_k") / num_experts
        )
        num_local_experts = num_experts / column(device_rows, "expert_ranks")
        kernels = [
            replace(
                gemm_kernel(
                    "",
                    rows=tokens_per_expert,
                    columns=n,
                    inner=k,
                    batch=num_local_experts,
                    dtype_bytes=_BF16_BYTES,
                ),
                kind="grouped",
            )
            for n, k in ((2 * ffn_size, hidden_size), (hidden_size, ffn_size))
        ]
        # Token permutation, the activation function and the weighted sum.
        bytes_accessed = (
            _BF16_BYTES * num_local_experts * tokens_per_expert * (3 * hidden_size + 3 * ffn_size)
        )
        predict = partial(_expert_times, device_name, kernels, bytes_accessed)
        is_held_out = held_out_mask(device_rows, "hidden", "expert_width", "expert_ranks")
        yield BenchmarkProblem(
            device_name,
            "grouped",
            "grouped GEMM",
            AICONFIGURATOR_SOURCE,
            GROUPED_GEMM_RANGES,
            _BURST_RANGES | _HARNESS_RANGES,
            predict,
            median_times(device_rows),
            is_held_out,
        )
