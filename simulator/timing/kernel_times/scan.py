"""Time of the chunked scans of linear attention and Mamba-2.

Most of a scan's kernels work on all chunks at once, and are bound by memory or by the SMs'
instructions, not by tensor cores. One kernel passes each head's state from chunk to chunk, so with
few heads it takes as long as the longest sequence's chain, while most SMs are idle.

Source: the Triton kernels of flash-linear-attention 0.5.1 (`ops/gated_delta_rule/chunk.py`) and
mamba_ssm. `tools/fitting/microbenchmarks/scans.py` fits the rates, which hold for all
GPUs.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import Count, Ratio, Seconds, parse_quantity

_CACHED_BYTES = parse_quantity("96 MiB", "B")
"""The L2 cache of an RTX 5090 or L40S. GPUs with HBM have less, but are bound by their SMs."""


class ScanRate(NamedTuple):
    """FLOP per SM and cycle, cycles per link of the chain, and the chain's share of the work."""

    flop_per_cycle: Count
    chain_cycles: Count
    chain_share: Ratio


SCAN_RATES = {
    "decay F": ScanRate(647, 1424, 0.1425),
    "decay I": ScanRate(348.2, 9415, 0.2501),
    "delta F": ScanRate(403.9, 2860, 0.2474),
    "delta I": ScanRate(236.9, 8052, 0.2629),
    "feature-delta F": ScanRate(234.3, 6567, 0.3341),
    "feature-delta I": ScanRate(140.9, 12600, 0.2752),
}
"""By rule and pass. `decay` is Mamba-2, and `feature-delta` is Kimi Linear's rule."""


def scan_time(kernel: KernelWork, device_rates: DeviceRates, rate: ScanRate) -> Seconds:
    """Return the time of a scan's kernels, without their launches."""
    cycle_rate = device_rates.sm_cycle_rate
    memory_time = (kernel.bytes_accessed - _CACHED_BYTES) / device_rates.bandwidth
    busy_time = maximum(memory_time, kernel.flop / (rate.flop_per_cycle * cycle_rate))
    chain_time = kernel.serial_chunks * rate.chain_cycles * device_rates.num_sms / cycle_rate
    return maximum(busy_time, chain_time + (1 - rate.chain_share) * busy_time)
