"""Format a machine's benchmark results as a calibration profile in TOML.

A GPU of the catalogue keeps its data sheet and extends its built-in profile. Any other device is
described by its measurements alone.
"""

from __future__ import annotations

import platform
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.calibration.machine.built_in_times import build_benchmark_plan, compute_slowdowns
from rehearsal.calibration.machine.kernel_sweep import KernelSweep
from rehearsal.calibration.machine.link_benchmark import CollectiveTiming
from rehearsal.calibration.mock_gpu import MOCK_NOTE, is_mock_device
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.measured_kernels import KernelTable
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.profiles.profile_schema import (
    CONSTANT_UNITS,
    PROFILE_FORMAT_VERSION,
)
from rehearsal.units import Bytes, Ratio, format_quantity

_SIGNIFICANT_DIGITS = 4
_SHEET_DIGITS = 6
_MIN_LAUNCH_FACTOR: Ratio = 0.01  # the parameter must be positive


class MachineMeasurements(NamedTuple):
    """The benchmark results and hardware details that go into a calibration profile.

    Fields:
        name: The product name of the CPU or GPU.
        device: `cpu` or `cuda`.
        sweeps: Kernel benchmarks by dtype.
        environment: Hardware, versions, date and load.
        links: Fitted constants by link, in profile file format.
        networks: The networks on which they were measured, in that format.
        is_complete: Whether every requested benchmark finished.
        device_links: The `[device]` keys that name its links.
        memory_overhead: Device memory held by the context and libraries [B].
        overhead_constants: Host times and contention, if measured.
        catalogue_device: The GPU's name in the catalogue; empty if it has none.
        clock_slowdown: Such a GPU's `site.clock`, if measured.
    """

    name: str
    device: str
    memory_bytes: Bytes
    sweeps: Mapping[str, KernelSweep]
    environment: Mapping[str, str]
    links: Mapping[str, Mapping[str, str]]
    link_timings: Sequence[CollectiveTiming] = ()
    is_complete: bool = True
    device_links: Mapping[str, Any] = {"fabric": "loopback"}
    memory_overhead: Bytes = 0.0
    overhead_constants: Mapping[str, float] | None = None
    catalogue_device: str = ""
    networks: Sequence[Mapping[str, Any]] = ()
    clock_slowdown: Ratio | None = None


def format_machine_profile(machine: MachineMeasurements) -> str:
    """Format the profile as TOML."""
    kernel_tables = {name: sweep.build_kernel_table() for name, sweep in machine.sweeps.items()}
    link_timings = [format_collective_timing(timing) for timing in machine.link_timings]
    content = {
        "format": PROFILE_FORMAT_VERSION,
        "title": f"{machine.name}, measured {machine.environment['date']}",
        "basis": _describe_basis(machine),
        "is_complete": machine.is_complete,
        **(
            _describe_catalogue_device(machine)
            if machine.catalogue_device
            else _describe_measured_device(machine, kernel_tables)
        ),
        "conditions": machine.environment,
        **({"links": machine.links} if machine.links else {}),
        **({"networks": machine.networks} if machine.networks else {}),
        **({"exchanges": link_timings} if link_timings else {}),
        "kernels": {
            name: _build_kernels_section(kernel_table, machine.sweeps[name])
            | _build_slowdowns_section(kernel_table, machine.sweeps[name], machine.catalogue_device)
            for name, kernel_table in kernel_tables.items()
        },
    }
    heading = "Written by `simulate calibrate`. Set cluster.device to this file to use it."
    return to_toml(content, [heading])


def _describe_catalogue_device(machine: MachineMeasurements) -> dict[str, Any]:
    """Return the sections that extend a GPU's built-in profile by what was measured."""
    device = load_device(machine.catalogue_device)
    constants = dict(machine.overhead_constants or {})
    parameters = {}
    if machine.memory_overhead:
        constants["device_overhead"] = machine.memory_overhead
    if "host_forward" in constants:
        # As a factor, to which each library still adds its own overhead.
        base = load_profile(device.profile)
        launch_time = constants.pop("host_forward") + constants.pop("host_backward")
        factor = max(launch_time / (base.host_forward + base.host_backward), _MIN_LAUNCH_FACTOR)
        parameters["software.host_launch"] = _round(factor)
    if machine.clock_slowdown:
        parameters["site.clock"] = _round(machine.clock_slowdown)
    return {
        "base": device.profile,
        "layers": True,
        **({"constants": _format_constants(constants)} if constants else {}),
        **({"parameters": parameters} if parameters else {}),
        "device": {
            "name": device.name,
            "title": machine.name,
            "memory": _format_measured(machine.memory_bytes, "B"),
            "memory_bandwidth": format_quantity(device.memory_bandwidth, "B/s", _SHEET_DIGITS),
            **({"shares_host_memory": True} if device.shares_host_memory else {}),
            "num_units": device.num_units,
            "architecture": device.architecture,
            **(
                {"power": format_quantity(device.power, "W", _SHEET_DIGITS)} if device.power else {}
            ),
            **machine.device_links,
            "peak": {
                name: format_quantity(peak, "FLOP/s", _SHEET_DIGITS)
                for name, peak in device.peak.items()
            },
            "source": {"name": f"the data sheet of {device.name}", "locator": device.source},
        },
    }


def _describe_measured_device(
    machine: MachineMeasurements, kernel_tables: Mapping[str, KernelTable]
) -> dict[str, Any]:
    """Return the sections of a device whose peak rates are its fastest measured kernels."""
    primary_table = next(iter(kernel_tables.values()))
    is_cpu = machine.device == "cpu"
    return {
        # A CPU thread cannot launch kernels while it computes.
        **({"blocking": True} if is_cpu and machine.overhead_constants is not None else {}),
        "constants": _build_constants_section(machine, primary_table),
        **({"error": _CPU_ERROR_INTERVAL} if is_cpu else {}),
        "device": {
            **_build_device_section(machine, primary_table),
            "peak": {
                name: _format_measured(table.rate, "FLOP/s")
                for name, table in kernel_tables.items()
            },
            "source": _build_citation_section(machine),
        },
    }


_CPU_ERROR_INTERVAL = {
    "families": [],
    "low": -0.20,
    "high": 0.40,
    "source": (
        "covers 26 of 29 measured steps of 11 models on one machine, each predicted"
        " from other models' kernel timings"
        " (benchmarks/results/cpu-steps-2026-11-21.toml)"
    ),
}


def _describe_basis(machine: MachineMeasurements) -> str:
    if is_mock_device(machine.name):
        return f"the built-in profile alone, since calibration {MOCK_NOTE}"
    num_kernels = sum(len(sweep.measurements) for sweep in machine.sweeps.values())
    suffix = "not fitted to full training steps"
    if machine.overhead_constants:
        suffix = "host times are from the steps of small probe plans"
    return (
        f"{num_kernels} kernels benchmarked individually on {machine.name}, "
        f"{machine.environment['date']}; {suffix}"
    )


def _build_constants_section(
    machine: MachineMeasurements, kernel_table: KernelTable
) -> dict[str, str]:
    """Return the profile's `[constants]`: launch times and defaults for unmeasured kernels."""
    forward_time, backward_time = _host_times(machine)
    return {
        "matrix_efficiency": "1",
        "attention_efficiency": "1",
        "memory_efficiency": "1",
        "scores_efficiency": "1",
        "loss_efficiency": "1",
        "kernel_time": _format_measured(kernel_table.start, "s"),
        "host_forward": _format_measured(forward_time, "s"),
        "host_backward": _format_measured(backward_time, "s"),
        "host_message": _format_measured(forward_time, "s"),
        "host_pass": "0 s",
        "host_step": "0 s",
        "device_overhead": _format_measured(machine.memory_overhead, "B"),
        **_format_constants(machine.overhead_constants or {}),
    }


def _format_constants(constants: Mapping[str, float]) -> dict[str, str]:
    return {
        name: f"{value:.{_SIGNIFICANT_DIGITS}g}"
        if CONSTANT_UNITS[name] == "1"
        else _format_measured(value, CONSTANT_UNITS[name])
        for name, value in constants.items()
    }


def _format_measured(value: float, unit: str) -> str:
    return format_quantity(value, unit, _SIGNIFICANT_DIGITS)


def _round(value: float) -> float:
    return float(f"{value:.{_SIGNIFICANT_DIGITS}g}")


def _host_times(machine: MachineMeasurements) -> tuple[float, float]:
    """Return the launch time of a forward and of a backward kernel [s].

    Both are zero on a CPU, where probe plans measure the host overhead instead.
    """
    if machine.device == "cpu":
        return 0.0, 0.0
    measured = [point for sweep in machine.sweeps.values() for point in sweep.measurements]
    forward_times = [point.host_time for point in measured if point.function.endswith("forward")]
    backward_times = [
        point.host_time for point in measured if not point.function.endswith("forward")
    ]
    return statistics.median(forward_times), statistics.median(backward_times)


def _build_device_section(
    machine: MachineMeasurements, kernel_table: KernelTable
) -> dict[str, Any]:
    architecture = "arm" if platform.machine().startswith(("arm", "aarch")) else "x86"
    return {
        "name": machine.name,
        "title": machine.name,
        "memory": _format_measured(machine.memory_bytes, "B"),
        "memory_bandwidth": _format_measured(kernel_table.bandwidth, "B/s"),
        "num_units": 1,
        **({"architecture": architecture} if machine.device == "cpu" else {}),
        **machine.device_links,
    }


def format_collective_timing(timing: CollectiveTiming) -> dict[str, Any]:
    """Format a timing as an entry of a profile's `[[exchanges]]`."""
    time = _format_measured(timing.time, "s")
    return timing._asdict() | {"size": f"{timing.size} B", "time": time}


def _build_citation_section(machine: MachineMeasurements) -> dict[str, str]:
    date = machine.environment["date"]
    locator = f"fastest GEMM and memory copy measured by `simulate calibrate`, {date}"
    return {"name": "measured", "locator": locator, "how": "measured"}


def _build_slowdowns_section(
    kernel_table: KernelTable, sweep: KernelSweep, device: str
) -> dict[str, Any]:
    """Return the slowdowns against built-in rates, if the catalogue lists the device and dtype."""
    if not device or sweep.dtype_name not in load_device(device).peak:
        return {}
    keys = {"cluster.device": device, "training.attention_kernel": sweep.attention_kernel}
    slowdowns = compute_slowdowns(
        (sweep.time_copy(), *sweep.measurements),
        kernel_table,
        build_benchmark_plan(sweep.dtype_name, keys),
    )
    return {"slowdowns": {name: list(map(_round, values)) for name, values in slowdowns.items()}}


def _build_kernels_section(kernel_table: KernelTable, sweep: KernelSweep) -> dict[str, Any]:
    return {
        "start": _format_measured(kernel_table.start, "s"),
        "rate": _format_measured(kernel_table.rate, "FLOP/s"),
        "bandwidth": _format_measured(kernel_table.bandwidth, "B/s"),
        "spread": round(sweep.median_spread(), _SIGNIFICANT_DIGITS),
        "columns": "kernel dimensions, FLOPs, bytes moved, median time [s]",
        "points": {
            function: TomlMatrix(
                [(*point.dims, point.flop, point.bytes_accessed, point.time) for point in points],
                ".6g",
            )
            for function, points in sorted(kernel_table.points.items())
        },
    }
