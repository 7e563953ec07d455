"""Benchmark host-device and on-device copies, and FP8 GEMMs."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor

from rehearsal.calibration.backend.private_api.torch_api import scaled_mm
from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.units import format_quantity, parse_quantity

_COPY_SIZES = ("4 KiB", "1 MiB", "256 MiB")
_TOY_COPY_SIZES = ("4 KiB",)
_FP8_GEMM_SIZES = (1024, 4096, 8192)


def benchmark_copies(device: str) -> Iterator[dict[str, Any]]:
    """Yield the times of host-to-device, device-to-host and on-device copies.

    A CPU has only the last kind.
    """
    timer = BenchmarkTimer(device)
    sizes = _COPY_SIZES if device == "cuda" else _TOY_COPY_SIZES
    for size_text in sizes:
        size = int(parse_quantity(size_text, "B"))
        for kind, (source, target) in _allocate_copy_buffers(device, size).items():
            (timing,) = timer.measure([partial(target.copy_, source, non_blocking=True)])
            yield {
                "kind": kind,
                "size": size_text,
                "time": format_quantity(timing.device_time, "s", 4),
                "rate": format_quantity(size / timing.device_time, "B/s", 4),
            }


def _allocate_copy_buffers(device: str, size: int) -> dict[str, tuple[Tensor, Tensor]]:
    on_device, on_device_target = (torch.zeros(size, dtype=torch.int8, device=device) for _ in "ab")
    if device == "cpu":
        return {"on the device": (on_device, on_device_target)}
    pinned = torch.zeros(size, dtype=torch.int8, pin_memory=True)
    pageable = torch.zeros(size, dtype=torch.int8)
    return {
        "host to device, pinned": (pinned, on_device),
        "device to host, pinned": (on_device, pinned),
        "host to device, pageable": (pageable, on_device),
        "on the device": (on_device, on_device_target),
    }


def benchmark_fp8_gemms(device: str) -> Iterator[dict[str, Any]]:
    """Yield the times of square FP8 GEMMs, if the GPU supports them."""
    if not get_device(device).has_fp8():
        return
    timer = BenchmarkTimer(device)
    unit_scale = torch.ones((), device=device)
    for n in _FP8_GEMM_SIZES:
        left = torch.randn(n, n, device=device).to(torch.float8_e4m3fn)
        # cuBLAS requires the second FP8 operand in column-major layout.
        right = torch.randn(n, n, device=device).to(torch.float8_e4m3fn).t()

        def call(left: Tensor = left, right: Tensor = right) -> object:
            return scaled_mm(
                left, right, scale_a=unit_scale, scale_b=unit_scale, out_dtype=torch.bfloat16
            )

        (timing,) = timer.measure([call])
        yield {
            "kind": "fp8 product",
            "size": f"{n} x {n} x {n}",
            "time": format_quantity(timing.device_time, "s", 4),
            "rate": format_quantity(2 * n**3 / timing.device_time, "FLOP/s", 4),
        }
