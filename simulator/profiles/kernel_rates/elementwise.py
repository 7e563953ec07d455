"""The measured rates of memory-bound kernels, as fields of a calibration profile.

The section `elementwise` holds the bandwidth of a streaming kernel. Each other section is named
after an access pattern of `rehearsal.models.elementwise.memory_passes`.

Limits: the AMD rates are those of PyTorch on ROCm 6.4 and later, which tuned its element-wise
kernels for MI300X. No gain from the L2 cache is modelled.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.profiles.kernel_rates.references import (
    KernelRates,
    get_devices,
    measured_vendor,
    merge_section,
)
from rehearsal.simulator.profiles.memory_pass_rate import MemoryPassRate
from rehearsal.topologies.hardware import Device

STREAMING_SECTION = "elementwise"
PATTERN_PREFIX = "elementwise-"
_OLDER_NVIDIA_ARCHS = frozenset({"volta", "turing"})
"""PyTorch runs the same kernels on these, although their GEMMs were not measured."""
_BLOCK_CYCLES = 1.6
"""A block of 512 threads that reduces a channel waits for each load, and takes 0.8 ns per element.

Source: batch and group norms with 16 to 256 blocks on H200 (`calibration/gpu_jobs`).
"""
_SINGLE_SOURCE_RATES = {
    # B200 (MooreThreads/SimuMax @4dcaae5, `permute_fwd`).
    "permute": MemoryPassRate(efficiency=0.5),
    # 1.85 ms for 196,608 x 2,048 on B200, with the fill of its output (pytorch/ao #4623).
    "index-backward": MemoryPassRate(cycles=1.26),
    # A weighted combine takes 12 ps per element on H200 (tile-ai/TileOPs #608). Its upcast and
    # multiplication are assumed to take half, at the rate of strided kernels.
    "atomic-add": MemoryPassRate(cycles=1.6),
    # 6 to 9 ms for Qwen3-30B-A3B at batch 16 on B200, with 4,096 tokens assumed
    # (pytorch/torchtitan #2466).
    "thin-bmm": MemoryPassRate(cycles=2.05),
    # Both passes take 5 to 7.6 ps on RTX 4090 (Eppie/mamba_melee, `scripts/bench_ssd.py`).
    "selective-scan": MemoryPassRate(cycles=0.62),
    # Clipping and fused AdamW take 7.5 ps per parameter for their ten reads and writes in bf16, and
    # 11.3 ps in fp32 (`calibration/gpu_jobs`, on H200).
    "multi-tensor": MemoryPassRate(efficiency=0.74, cycles=0.197),
    # Inception v3's 3 x 3 windows take 24 ps per output in forward and 35 in backward (the same).
    "average-pool": MemoryPassRate(cycles=0.85),
    # Apart from their reductions, the passes of a 3-D U-Net take 3 and 5 ps per element (the same).
    "group-norm": MemoryPassRate(cycles=1.0, serial_cycles=_BLOCK_CYCLES),
}
"""Rates that each rest on the timings of one source, and apply to all GPUs."""
_NATIVE_BATCH_NORM = MemoryPassRate(cycles=1.2, serial_cycles=_BLOCK_CYCLES)
"""PyTorch's own channels-last kernels take 3.7 to 5.8 ps per element and pass (the same)."""


def streaming_fields(references: list[Device], rates: KernelRates) -> dict[str, Any]:
    """Return the `Profile` fields for the bandwidth of streaming kernels.

    Kernels over scores and logits stream as fast as others, apart from their slower passes.
    """
    fields = merge_section(STREAMING_SECTION, references, rates)
    names = ("memory_efficiency", "scores_efficiency", "loss_efficiency")
    return dict.fromkeys(names, fields["memory_efficiency"]) if fields else {}


def memory_pass_rates(
    device: Device, rates: KernelRates, *, has_native_norms: bool = False
) -> Mapping[str, MemoryPassRate]:
    """Return the rate of each access pattern, from the most similar GPU that was measured.

    A pattern that was measured on only one vendor's GPUs applies to both, so that missing data
    favours neither. Other devices get no rates.

    Args:
        has_native_norms: Whether batch norms run in PyTorch's own kernels, and not in cuDNN's.
    """
    vendor = _vendor(device)
    if not vendor:
        return {}

    def dissimilarity(other: Device) -> tuple[bool, bool, bool, float]:
        return (
            other.name != device.name,
            _vendor(other) != vendor,
            other.architecture != device.architecture,
            abs(math.log(device.memory_bandwidth / other.memory_bandwidth)),
        )

    nearest_last = sorted(get_devices(*rates), key=dissimilarity, reverse=True)
    pass_rates = _SINGLE_SOURCE_RATES | {
        name.removeprefix(PATTERN_PREFIX): MemoryPassRate(
            **{key: value for key, value in section.items() if key != "source"}
        )
        for other in nearest_last
        for name, section in rates[other.name].items()
        if name.startswith(PATTERN_PREFIX)
    }
    # On ROCm, PyTorch's own batch norm was traced in bf16. It also runs for channels-last tensors,
    # unless an environment variable selects MIOpen (pytorch/pytorch #160529). fp32 uses MIOpen.
    if vendor == "amd" and "batch-norm" in pass_rates:
        pass_rates["batch-norm"] = pass_rates["batch-norm"]._replace(is_16_bit_only=True)
    elif has_native_norms:
        pass_rates["batch-norm"] = _NATIVE_BATCH_NORM
    return pass_rates


def _vendor(device: Device) -> str:
    return "nvidia" if device.architecture in _OLDER_NVIDIA_ARCHS else measured_vendor(device)
