"""Select the fused attention kernel that a GPU runs, and look up its measured rates."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.profiles.attention_kernel_limits import AttentionCall
from rehearsal.simulator.profiles.kernel_rates.gemm import sustained_efficiency
from rehearsal.simulator.profiles.kernel_rates.references import (
    KernelRates,
    load_kernel_rates,
    measured_vendor,
    merge_section,
    nearest_with_section,
    peak_16_bit,
    reference_devices,
)
from rehearsal.topologies.hardware import FULL_PRECISIONS, Device
from rehearsal.units import FlopPerSecond, Ratio, parse_quantity

FP32_KERNEL = "efficient-fp32"
"""PyTorch's memory-efficient kernel on fp32 tensors, the only fused one on NVIDIA GPUs.

It splits every matmul into three TF32 matmuls, whatever `allow_tf32` says (`OpMultiplyAddFastF32`
in pytorch/pytorch @cf30153c, mem_eff_attention/gemm_kernel_utils.h). Its coefficients are
fractions of the TF32 peak.
"""
_BACKWARD_FLOP_RATIO: Ratio = 2.5
"""Backward runs five matmuls, and forward two."""

_AMPERE_KERNELS = ("flash-2", "efficient", "flash-1")
_KERNELS_BY_ARCHITECTURE = {
    "ampere": _AMPERE_KERNELS,
    "ada": _AMPERE_KERNELS,
    "hopper": ("flash-3", "cudnn", *_AMPERE_KERNELS),
    "blackwell": ("cudnn", *_AMPERE_KERNELS),
    "cdna-2": ("ck", "triton"),
    "cdna-3": ("aiter", "ck", "triton"),
    "cdna-4": ("aiter", "ck", "triton"),
}
_MAX_RTX_TENSOR_CORE_GAIN: Ratio = 8.0
"""The 16-bit peak over the fp32 peak is at most 4 on RTX Blackwell, and 28 on a B200."""
_COUNTERPARTS = {
    "nvidia": {"sdpa": "flash-2", "triton": "flash-2"},
    # ROCm's `flash_attn` package calls Composable Kernel, and SDPA calls AOTriton.
    "amd": {"flash-1": "ck", "flash-2": "ck", "sdpa": "triton", "efficient": "triton"},
}
_BASELINE_BY_KERNEL = {
    **dict.fromkeys(("flash-1", "efficient", FP32_KERNEL), "flash-2"),
    "triton": "ck",
}
"""For each kernel that was timed on few GPUs, one with the same instructions that was on many."""
_WIDE_FORWARD_PER_SM: FlopPerSecond = parse_quantity("1.2 TFLOP/s", "FLOP/s")
_WIDE_FORWARD_EFFICIENCY: Ratio = 0.49
_WIDE_BACKWARD_PER_SM: FlopPerSecond = parse_quantity("0.33 TFLOP/s", "FLOP/s")
"""The memory-efficient kernel above `MAX_HEAD_DIM`, whose speed depends little on the tensor cores.

These three are fitted to causal attention with heads of 512 on L20, H20, H200 and B200
(xlite-dev/ffpa-attn @92e1d3b, bench/README.md).
"""
_CUDNN_MASKED_RATE: Ratio = 0.57
"""cuDNN's rate with a mask tensor, over its rate without one. It also computes every score.

The sliding windows of Mistral, OLMo 3 and Gemma 3 take 1.5 to 1.9 times as long per score, and 1.74
times with heads of 128 (`calibration/gpu_jobs`, on H200).
"""
_HEAD_DIM_PADDING = 32
"""Kernels are compiled for multiples of it (Dao-AILab/flash-attention @0251105, HEADDIM_SWITCH)."""


def attention_kernels(device: Device, precision: str = "bf16") -> tuple[str, ...]:
    """Return the benchmarked attention kernels that a device can run, fastest first."""
    vendor = measured_vendor(device)
    if not vendor:
        return ()
    if precision in FULL_PRECISIONS:
        return (FP32_KERNEL,) if vendor == "nvidia" else ("triton",)
    max_rtx_peak = _MAX_RTX_TENSOR_CORE_GAIN * device.peak.get("fp32", 0.0)
    if device.architecture == "blackwell" and peak_16_bit(device) <= max_rtx_peak:
        return _AMPERE_KERNELS  # RTX GPUs lack the B200's tensor memory, so cuDNN gains nothing
    return _KERNELS_BY_ARCHITECTURE[device.architecture]


def select_attention_kernel(device: Device, requested: str, precision: str = "bf16") -> str:
    """Return the kernel that runs when `requested` is asked for; empty if none was benchmarked.

    A GPU that lacks the kernel runs its counterpart, or else the GPU's fastest. Transformer
    Engine's `cudnn` thereby becomes `aiter` on ROCm.
    """
    available = attention_kernels(device, precision)
    if not available:
        return ""
    if requested == "sdpa" and available[0] == "cudnn":
        return "cudnn"  # PyTorch's own copy of FlashAttention 2 predates Blackwell
    kernel = _COUNTERPARTS[measured_vendor(device)].get(requested, requested)
    return kernel if kernel in available else available[0]


def select_fallback_kernel(
    device: Device, kernel: str, call: AttentionCall, *, is_plain_sdpa: bool
) -> str:
    """Return the kernel that runs a call whose heads `kernel` does not take; empty if it does.

    Args:
        kernel: The result of `select_attention_kernel`.
        is_plain_sdpa: Whether SDPA gets the heads as they are, and selects among all its kernels.
    """
    if kernel in {"", FP32_KERNEL, "triton"}:
        return ""
    if call.is_too_wide:  # the memory-efficient kernel has a slower variant for these too
        return select_attention_kernel(device, "efficient")
    if not is_plain_sdpa:
        return ""
    if kernel == "cudnn" and not call.fits_sdpa_cudnn:
        return "flash-2" if call.fits_sdpa_flash and not call.has_mask else "efficient"
    if kernel == "flash-2" and not call.fits_sdpa_flash:
        return "efficient"
    return ""


def fallback_fields(device: Device, kernel: str, call: AttentionCall) -> dict[str, Any]:
    """Return the `Profile` fields of a kernel that `select_fallback_kernel` has chosen."""
    fields = attention_fields(device, kernel, load_kernel_rates())
    if kernel != "efficient" or not call.is_too_wide:
        return fields
    peak = peak_16_bit(device)
    forward_rate = min(_WIDE_FORWARD_PER_SM * device.num_units, _WIDE_FORWARD_EFFICIENCY * peak)
    backward_rate = min(_WIDE_BACKWARD_PER_SM * device.num_units, forward_rate)
    return fields | {
        "attention_efficiency": forward_rate / peak,
        "attention_backward": backward_rate / forward_rate,
        "attention_backward_256": 1.0,
    }


def attention_fields(
    device: Device, attention: str, rates: KernelRates, precision: str = "bf16"
) -> dict[str, Any]:
    """Return the `Profile` fields of an attention kernel, or none if it was not measured."""
    kernel = select_attention_kernel(device, attention, precision)
    if not kernel:
        return {}
    fields = kernel_coefficients(device, kernel, rates)
    if not fields:  # during a fit
        return {"attention_padding": _HEAD_DIM_PADDING}
    if precision in FULL_PRECISIONS:
        # The fields are fractions of the plan's peak, but `allow_tf32` does not reach the kernel.
        # Assumed on AMD GPUs: fp32 reaches the fraction of its peak that bf16 reaches.
        kernel_precision = "tf32" if kernel == FP32_KERNEL else "fp32"
        peaks = {"tf32": peak_16_bit(device) / 2, **device.peak}  # a device file may omit TF32
        if peaks.keys() >= {kernel_precision, precision}:
            fields = _scale_rates(fields, peaks[kernel_precision] / peaks[precision])
    elif kernel.startswith("flash") and (masked := kernel_coefficients(device, "efficient", rates)):
        # FlashAttention takes no mask tensor, so SDPA falls back to its memory-efficient kernel.
        fields["attention_masked"] = _training_efficiency(masked) / _training_efficiency(fields)
    elif kernel == "cudnn":
        fields["attention_masked"] = _CUDNN_MASKED_RATE
    return fields | {"attention_padding": _HEAD_DIM_PADDING}


def kernel_coefficients(device: Device, kernel: str, rates: KernelRates) -> dict[str, Any]:
    """Return a kernel's coefficients on a device, each from the nearest GPU that has it."""
    references = reference_devices(device, rates)
    reference = nearest_with_section(kernel, references, rates)
    if reference is None:
        return {}
    fields = merge_section(kernel, references, rates)
    if reference.name == device.name:
        return fields
    if baseline := _BASELINE_BY_KERNEL.get(kernel):
        # FlashAttention 1 and 2 both gain a factor of 1.67 from the A100 to the H100.
        here = kernel_coefficients(device, baseline, rates)
        there = kernel_coefficients(reference, baseline, rates)
        if here and there:
            return _scale_rates(fields, _training_efficiency(here) / _training_efficiency(there))
    if not fields["attention_sustained"] or not nearest_with_section("gemm", references, rates):
        return fields
    # The kernel reaches the power limit, which sets its clock as it sets that of GEMMs.
    clock_ratio = sustained_efficiency(device, rates) / sustained_efficiency(reference, rates)
    highest = max(fields["attention_efficiency"], fields["attention_sustained"])
    return _scale_rates(fields, min(clock_ratio, 1 / highest))


def forward_efficiency(fields: Mapping[str, Any]) -> Ratio:
    """Return the fraction of peak that bounds a kernel's forward pass over long sequences."""
    efficiency: Ratio = fields["attention_efficiency"]
    return min(efficiency, fields["attention_sustained"] or efficiency)


def _training_efficiency(fields: Mapping[str, Any]) -> Ratio:
    """Return the fraction of peak that bounds a kernel's forward and backward passes together."""
    backward_time: Ratio = _BACKWARD_FLOP_RATIO / fields.get("attention_backward", 1.0)
    return forward_efficiency(fields) * (1 + _BACKWARD_FLOP_RATIO) / (1 + backward_time)


def _scale_rates(fields: dict[str, Any], factor: Ratio) -> dict[str, Any]:
    return fields | {
        name: factor * fields[name] for name in ("attention_efficiency", "attention_sustained")
    }
