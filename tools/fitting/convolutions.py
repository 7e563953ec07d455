"""Fit the convolution constants shared by all devices without tensor cores.

    python -m tools.fitting.convolutions

prints the fitted and the current shared constants, and the held-out errors of both.
`tools/fitting/configs/convolutions.toml` lists the measurements. Each device's rate and kernel
overhead are fitted along with them; the values in its profile come from a separate fit.
"""

from __future__ import annotations

import argparse
import sys
import tomllib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import least_squares

from rehearsal.simulator.algorithms.convolutions.algorithm_selection import select_conv_algorithm
from rehearsal.simulator.algorithms.convolutions.rates import ConvEfficiencies, ConvRates
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.topologies.graphs.ragged_arrays import FloatArray
from rehearsal.units import FlopPerSecond
from tools.data_folders import FIT_CONFIGS_DIR
from tools.fitting.deepbench import ALGORITHMS_BY_DEVICE
from tools.fitting.kernels import MeasuredKernel, load_kernel_problem

CONFIG_FILE = FIT_CONFIGS_DIR / "convolutions.toml"
_FINITE_DIFF_STEP = 1e-2  # relative; large because the fastest algorithm switches


class DeviceConvolutions(NamedTuple):
    """The measured convolutions of one device.

    Fields:
        peak: Peak rate in the dtype of the measurements [FLOP/s].
        rates: The current constants.
    """

    name: str
    peak: FlopPerSecond
    rates: ConvRates
    kernels: tuple[MeasuredKernel, ...]


def load_device_convolutions(config: Mapping[str, Any]) -> list[DeviceConvolutions]:
    """Load the convolution timings of each device that the fit config lists."""
    devices = []
    for fit_name in config["on"]:
        problem = load_kernel_problem(fit_name)
        datasheet = load_device(problem.config["device"])
        peak = datasheet.peak[problem.config["precision"]]
        rates = DeviceRates(datasheet, problem.profile, peak, peak).convolution_rates
        kernels = tuple(kernel for kernel in problem.kernels if kernel.kind == "convolution")
        devices.append(DeviceConvolutions(datasheet.name, peak, rates, kernels))
    return devices


def get_current_constants(
    config: Mapping[str, Any], devices: Sequence[DeviceConvolutions]
) -> FloatArray:
    """Return the shared efficiencies, then each device's rate and kernel overhead."""
    shared = [getattr(ConvEfficiencies(), name) for name in config["shared"]]
    per_device = [
        (device_data.rates.gemm_rate / device_data.peak, device_data.rates.kernel_time)
        for device_data in devices
    ]
    return np.array([*shared, *np.ravel(per_device)])


def fit_constants(config: Mapping[str, Any], devices: Sequence[DeviceConvolutions]) -> FloatArray:
    """Fit the convolution constants, in the order of `get_current_constants`."""
    device_bounds = list(config["each"].values())
    bounds = list(config["shared"].values()) + device_bounds * len(devices)
    solution = least_squares(
        lambda log_values: np.concatenate(residuals(config, devices, np.exp(log_values))),
        np.log(get_current_constants(config, devices)),
        bounds=[np.log([bound[side] for bound in bounds]) for side in ("low", "high")],
        loss="soft_l1",
        f_scale=config["loss_scale"],
        diff_step=_FINITE_DIFF_STEP,
    )
    return np.asarray(np.exp(solution.x))


def residuals(
    config: Mapping[str, Any],
    devices: Sequence[DeviceConvolutions],
    values: FloatArray,
    *,
    is_fit: bool = True,
) -> list[FloatArray]:
    """Return log(predicted / measured) per device, on fitted or held-out rows."""
    # The order of the `next` calls must match that of `get_current_constants`.
    value_iter = iter(map(float, values))
    shared = ConvEfficiencies(**{name: next(value_iter) for name in config["shared"]})
    log_ratios = []
    for device_data in devices:
        rate = next(value_iter) * device_data.peak
        rates = device_data.rates._replace(
            gemm_rate=rate, fp32_rate=rate, kernel_time=next(value_iter), efficiencies=shared
        )
        algorithms = ALGORITHMS_BY_DEVICE.get(device_data.name, ())
        ratios = [
            select_conv_algorithm(kernel.kernel_works[0], rates, algorithms).time / kernel.time
            for kernel in device_data.kernels
            if kernel.is_fit == is_fit
        ]
        log_ratios.append(np.log(ratios))
    return log_ratios


def main() -> int:
    """Print the fitted and current convolution constants and their held-out errors."""
    config = tomllib.loads(CONFIG_FILE.read_text("utf-8"))
    devices = load_device_convolutions(config)
    current_values = get_current_constants(config, devices)
    fitted_values = fit_constants(config, devices)
    lines = [f"{'':16} {'found':>6} {'in use':>6}"]
    for name, fitted, current in zip(config["shared"], fitted_values, current_values, strict=False):
        lines.append(f"{name:16} {fitted:6.3f} {current:6.3f}")
    lines.append("median held-out error")
    errors = [
        residuals(config, devices, values, is_fit=False)
        for values in (fitted_values, current_values)
    ]
    for device_data, fitted, current in zip(devices, *errors, strict=True):
        medians = [np.median(np.abs(np.expm1(log_ratios))) for log_ratios in (fitted, current)]
        lines.append(f"{device_data.name:16} {medians[0]:6.1%} {medians[1]:6.1%}")
    print("\n".join(lines))  # noqa: T201 - command output
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.parse_args()
    sys.exit(main())
