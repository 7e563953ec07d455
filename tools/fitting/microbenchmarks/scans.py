"""Fit `SCAN_RATES`.

`tests/tools/fitting/scan_scores.py` prints them, with their held-out errors.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.profiles.kernel_rates.references import load_kernel_rates
from rehearsal.simulator.timing.kernel_times.scan import ScanRate, scan_time
from rehearsal.units import Seconds
from tools.fitting.microbenchmarks import harness
from tools.fitting.microbenchmarks.problem import ParamRange, fit_parameters

_RANGES = {
    "flop_per_cycle": ParamRange(300, 10, 1e4),
    "chain_cycles": ParamRange(1e4, 100, 1e5),
    "chain_share": ParamRange(0.3, 0.05, 1),
}
ScanTiming = tuple[KernelWork, str, Seconds]
"""A kernel, the name of a GPU, and the measured time."""


def build_time_ratios(timings: Sequence[ScanTiming]) -> Callable[[ScanRate], Any]:
    """Return a function from a rate to each timing's predicted / measured time."""
    names = {name for _, name, _ in timings}
    rates = load_kernel_rates()
    gpus = {name: harness.device_rates(name, harness.build_profile(name, rates)) for name in names}

    def predict(kernel: KernelWork, name: str, rate: ScanRate) -> Seconds:
        launch_time = kernel.launches * gpus[name].profile.kernel_time
        return launch_time + scan_time(kernel, gpus[name], rate)

    return lambda rate: np.array([predict(work, name, rate) / time for work, name, time in timings])


def fit_scan_rate(timings: Sequence[ScanTiming]) -> ScanRate:
    """Fit the rate of one rule and pass to its timings on all GPUs."""
    time_ratios = build_time_ratios(timings)
    return ScanRate(**fit_parameters(_RANGES, lambda values: time_ratios(ScanRate(**values))))
