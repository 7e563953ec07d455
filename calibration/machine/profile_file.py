"""What was measured, as a profile that plans name by its path."""

from __future__ import annotations

import platform
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rehearsal.calibration.machine.links import Row
from rehearsal.calibration.machine.sweep import Sweep
from rehearsal.simulator.planning.text.dumping import Matrix, to_toml
from rehearsal.topologies.kernels import KernelTable
from rehearsal.topologies.profile_keys import FORMAT, UNITS
from rehearsal.topologies.units import Bytes, format_quantity

_DIGITS = 4


class Machine(NamedTuple):
    """Everything that a profile says.

    Fields:
        name: of the device, such as `cpu` or that of the GPU.
        device: `cpu` or `cuda`.
        memory: of the device [B].
        sweeps: by number format.
        conditions: machine, versions, date, load.
        links: fitted constants by link, as a profile file has them.
        rows: of exchanges, as they were measured.
        is_complete: whether all was measured that was wanted.
        device_links: keys of `[device]` that name its links.
        overhead: device memory that context and libraries hold [B].
        measured: constants from `overheads.py`; None where they were not measured.
    """

    name: str
    device: str
    memory: Bytes
    sweeps: Mapping[str, Sweep]
    conditions: Mapping[str, str]
    links: Mapping[str, Mapping[str, str]]
    rows: Sequence[Row] = ()
    is_complete: bool = True
    device_links: Mapping[str, Any] = {"fabric": "loopback"}
    overhead: Bytes = 0.0
    measured: Mapping[str, float] | None = None


def profile_text(machine: Machine) -> str:
    """Profile as TOML text."""
    tables = {name: sweep.table() for name, sweep in machine.sweeps.items()}
    best = next(iter(tables.values()))
    content = {
        "format": FORMAT,
        "title": f"{machine.name}, measured {machine.conditions['date']}",
        "basis": _basis(machine),
        "is_complete": machine.is_complete,
        # A CPU's thread cannot issue kernels while it computes.
        **({"blocking": True} if machine.measured is not None else {}),
        "constants": _constants(machine, best),
        **({"error": _CPU_ERROR} if machine.device == "cpu" else {}),
        "device": {
            **_device(machine, best),
            "peak": {name: _rate(table.rate) for name, table in tables.items()},
            "source": _source(machine),
        },
        "conditions": machine.conditions,
        **({"links": machine.links} if machine.links else {}),
        **({"exchanges": [_exchange(row) for row in machine.rows]} if machine.rows else {}),
        "kernels": {name: _kernels(table, machine.sweeps[name]) for name, table in tables.items()},
    }
    heading = "Written by `simulate calibrate`. Set cluster.device to this file to use it."
    return to_toml(content, [heading])


_CPU_ERROR = {
    "families": [],
    "low": -0.20,
    "high": 0.40,
    "source": (
        "covers 26 of 29 measured steps of 11 models on one machine, each predicted"
        " from other models' kernel timings"
        " (benchmarks/results/cpu-steps-2026-11-21.toml)"
    ),
}


def _basis(machine: Machine) -> str:
    count = sum(len(sweep.measured) for sweep in machine.sweeps.values())
    rest = "not fitted to full training steps"
    if machine.measured:
        rest = "host times are from the steps of four small probe plans"
    return (
        f"{count} kernels benchmarked individually on {machine.name}, "
        f"{machine.conditions['date']}; {rest}"
    )


def _constants(machine: Machine, table: KernelTable) -> dict[str, str]:
    """Constants for kernels that have no curve."""
    hosts = _hosts(machine)
    return {
        "matrix_efficiency": "1",
        "attention_efficiency": "1",
        "memory_efficiency": "1",
        "scores_efficiency": "1",
        "loss_efficiency": "1",
        "kernel_time": format_quantity(table.start, "s", _DIGITS),
        "host_forward": format_quantity(hosts[0], "s", _DIGITS),
        "host_backward": format_quantity(hosts[1], "s", _DIGITS),
        "host_message": format_quantity(hosts[0], "s", _DIGITS),
        "host_pass": "0 s",
        "host_step": "0 s",
        "device_overhead": format_quantity(machine.overhead, "B", _DIGITS),
        **{
            name: format_quantity(value, "s", _DIGITS)
            if UNITS[name] == "s"
            else f"{value:.{_DIGITS}g}"
            for name, value in (machine.measured or {}).items()
        },
    }


def _hosts(machine: Machine) -> tuple[float, float]:
    """Host time of a kernel, forward and backward [s].

    Nothing on a CPU, where `overheads.py` measures what kernels' own times lack.
    """
    if machine.device == "cpu":
        return 0.0, 0.0
    measured = [point for sweep in machine.sweeps.values() for point in sweep.measured]
    forward = [point.host for point in measured if point.function.endswith("forward")]
    others = [point.host for point in measured if not point.function.endswith("forward")]
    return statistics.median(forward), statistics.median(others)


def _device(machine: Machine, table: KernelTable) -> dict[str, Any]:
    return {
        "name": machine.name,
        "title": machine.name,
        "memory": format_quantity(machine.memory, "B", _DIGITS),
        "memory_bandwidth": format_quantity(table.bandwidth, "B/s", _DIGITS),
        "num_units": 1,
        **({"architecture": _architecture()} if machine.device == "cpu" else {}),
        **machine.device_links,
    }


def _architecture() -> str:
    return "arm" if platform.machine().startswith(("arm", "aarch")) else "x86"


def _exchange(row: Row) -> dict[str, Any]:
    time = format_quantity(row.time, "s", _DIGITS)
    return row._asdict() | {"size": f"{row.size} B", "time": time}


def _source(machine: Machine) -> dict[str, str]:
    when = machine.conditions["date"]
    how = f"fastest GEMM and memory copy measured by `simulate calibrate`, {when}"
    return {"name": "measured", "locator": how, "how": "measured"}


def _rate(rate: float) -> str:
    return format_quantity(rate, "FLOP/s", _DIGITS)


def _kernels(table: KernelTable, sweep: Sweep) -> dict[str, Any]:
    """Table of one format's measured kernels."""
    return {
        "start": format_quantity(table.start, "s", _DIGITS),
        "rate": _rate(table.rate),
        "bandwidth": format_quantity(table.bandwidth, "B/s", _DIGITS),
        "spread": round(sweep.spread(), _DIGITS),
        "columns": "kernel dimensions, FLOPs, bytes moved, median time [s]",
        "points": {
            function: Matrix([(*p.dims, p.flop, p.size, p.time) for p in points], ".6g")
            for function, points in sorted(table.points.items())
        },
    }
