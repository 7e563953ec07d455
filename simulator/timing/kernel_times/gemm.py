"""Time of dense and grouped GEMMs."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.formulas.kernel_time import (
    best_gemm_time,
    grouped_gemm_time,
)
from rehearsal.simulator.formulas.scalar_or_array import where
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import (
    Bytes,
    Count,
    Ratio,
    Seconds,
)

_ALIGNMENT_ELEMENTS = 8  # 2-byte elements in one 16 B tensor-core load
_LOAD_BYTES = 16
_WORD_BYTES = 4


def gemm_kernel_time(kernel: KernelWork, device_rates: DeviceRates) -> Seconds:
    """Return the time of a plain or grouped GEMM, or of sparse attention's key scoring."""
    profile = device_rates.profile
    peak_flops = device_rates.peak_flops
    if kernel.is_low_precision:
        peak_flops = device_rates.low_precision_peak_flops * profile.narrow_efficiency
    if kernel.kind == "attention":
        rate = peak_flops * profile.attention_efficiency
        attention_limit = profile.attention_sustained
        sustained_efficiency = where(attention_limit > 0, attention_limit, 1.0)
    else:
        rate = peak_flops * device_rates.gemm_efficiency
        sustained_efficiency = profile.sustained_efficiency
    alignment_slowdown = 1.0
    if kernel.kind == "matrix" and not device_rates.uses_cuda_cores:
        is_unaligned = is_unaligned_bmm(kernel)
        measured_slowdown = profile.unaligned_slowdown
        if measured_slowdown:
            alignment_slowdown = where(is_unaligned, measured_slowdown, 1.0)
            if kernel.row_bytes % _LOAD_BYTES:
                alignment_slowdown = _unpadded_slowdown(kernel.row_bytes, measured_slowdown)
        else:
            rate = where(is_unaligned, device_rates.fp32_gemm_rate, rate)
    formula = grouped_gemm_time if kernel.kind == "grouped" else best_gemm_time
    dimensions = (kernel.rows, kernel.columns, kernel.inner, kernel.batch)
    formula_kwargs = {
        "size": kernel.bytes_accessed,
        "num_units": device_rates.num_sms,
        "rate": rate,
        "bandwidth": device_rates.bandwidth,
        "sustained_rate": peak_flops * sustained_efficiency,
        "tile_time": profile.tile_time,
        "wave_rounding": profile.wave_rounding,
    }
    if kernel.is_low_precision:
        tile_time = profile.narrow_tile_time
        formula_kwargs["tile_time"] = where(tile_time > 0, tile_time, profile.tile_time)
        formula_kwargs["sustained_rate"] = (
            peak_flops * sustained_efficiency * profile.narrow_sustained
        )
    if kernel.kind == "grouped":
        formula_kwargs["rate"] = rate * profile.grouped_efficiency
        formula_kwargs["overlap"] = profile.grouped_overlap
    if kernel.kind == "matrix":
        formula_kwargs["power_credit"] = profile.power_credit
        formula_kwargs["small_tiles"] = device_rates.small_tile_efficiency
    try:
        time = _cached_formula_time(formula, *dimensions, **formula_kwargs)
    except TypeError:  # a fit passes arrays, which are unhashable
        time = _cached_formula_time.__wrapped__(formula, *dimensions, **formula_kwargs)
    return alignment_slowdown * time


@lru_cache(maxsize=4096)  # GEMMs recur across plans
def _cached_formula_time(
    formula: Callable[..., Seconds], *dimensions: Count, **kwargs: float
) -> float:
    return formula(*dimensions, **kwargs)


def _unpadded_slowdown(row_bytes: Bytes, word_slowdown: Ratio) -> Ratio:
    """Return the slowdown of a GEMM whose rows are not aligned, given that with loads of 4 B.

    Rows of an odd length in 16 bits halve the loads again. On an H200, the logits of BERT (30,522)
    take 2.5 times as long as aligned ones, and those of GPT-2 (50,257) 4.2 to 6.7 times
    (`calibration/gpu_jobs`).
    """
    return 2 * word_slowdown if row_bytes % _WORD_BYTES else word_slowdown


def is_unaligned_bmm(kernel: KernelWork) -> bool:
    """Return whether a batched GEMM is too unaligned for the fast tensor-core kernels.

    Rows start at multiples of 16 B only if their length is a multiple of eight 2-byte elements. A
    head dimension of 108, or attention over 197 tokens, is not. cuBLAS then falls back to kernels
    that load one element at a time. Without measured rates, such GEMMs run at the fp32
    CUDA-core rate, as inferred from BigScience's head-size trials (chronicles-prequel.md).

    Source: NVIDIA/cutlass, issue 75 (tensor-core kernels load 128 aligned bits).

    Limits: single GEMMs are exempt, because it is not known which of their dimensions is a row.
    Only a language model's head and captured layers say so, in `KernelWork.row_bytes`.
    """
    has_unaligned_columns = kernel.columns % _ALIGNMENT_ELEMENTS != 0
    has_unaligned_inner = kernel.inner % _ALIGNMENT_ELEMENTS != 0
    # In a fit the dimensions are arrays, on which `and` and `or` do not work.
    return (kernel.batch > 1) & (has_unaligned_columns | has_unaligned_inner)
