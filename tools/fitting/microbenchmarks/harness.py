"""Model how a microbenchmark times a kernel.

Times come from the simulator's kernel formulas, vectorized over table columns. Extra work in a
benchmark's harness (casts, KV cache writes, routing) is modelled as memory traffic, with nuisance
parameters that are not saved.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np

from rehearsal.models.kernel_work import (
    KernelWork,
)
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.profile_fields import (
    microbenchmark_profile_fields,
    replace_profile_fields,
)
from rehearsal.simulator.profiles.kernel_rates.references import KernelRates
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from tools.fitting.microbenchmarks.problem import (
    ParamRange,
    ParamValues,
    range_in_unit,
)

AICONFIGURATOR_SOURCE = "ai-dynamo/aiconfigurator @095f58a5 (Apache-2.0)"
VIDUR_SOURCE = "microsoft/vidur @7d47513 (MIT)"
# Tight bounds: few kernels are long enough to tell the burst from the sustained rate.
BURST_RANGES = {"burst": range_in_unit("us", 200, 100, 300)}
HARNESS_RANGES = {
    "launch": range_in_unit("us", 4, 0.1, 200),
    "passes": ParamRange(1.0, 0.01, 20.0),
}
BF16_BYTES = 2.0
FP32_BYTES = 4.0


def build_profile(device_name: str, rates: KernelRates, **options: str) -> Profile:
    """Build a device's profile from `rates`, for the precision and kernels in `options`."""
    device = load_device(device_name)
    fields = microbenchmark_profile_fields(device, rates=rates, **options)
    return replace_profile_fields(load_profile(device.profile), fields)


def device_rates(
    device_name: str, profile: Profile, low_precision_dtype: str = "bf16"
) -> DeviceRates:
    """Return the BF16 rates of a catalogue device under a profile."""
    device = load_device(device_name)
    return DeviceRates(device, profile, device.peak["bf16"], device.peak[low_precision_dtype])


def burst_kernel_time(kernel: KernelWork, rates: DeviceRates, burst: float) -> Any:
    """Return a kernel's time with up to `burst` seconds of its throttling delay removed."""
    unthrottled_profile = replace(rates.profile, sustained_efficiency=1.0, attention_sustained=0.0)
    unthrottled_time = analytical_kernel_time(kernel, replace(rates, profile=unthrottled_profile))
    return np.maximum(unthrottled_time, analytical_kernel_time(kernel, rates) - burst)


def harness_time(num_bytes: Any, rates: DeviceRates, setup: ParamValues) -> Any:
    """Return the time of the benchmark's extra kernels, which move `num_bytes`."""
    return setup["launch"] + setup["passes"] * num_bytes / rates.bandwidth
