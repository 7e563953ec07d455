"""Read the cores and memory of this machine, on Linux and on systems without `/proc`.

Limits: without `/proc`, all RAM counts as free. That case was tested only on Linux with its own
interfaces hidden.
"""

from __future__ import annotations

import os
import platform
from pathlib import Path

from rehearsal.simulator.process.resource_limits import physical_memory
from rehearsal.units import Bytes, parse_quantity

CPU_THREAD_PREFIX = "one thread of "


def name_cpu_thread() -> str:
    """Return the device name under which results record a CPU rank."""
    return f"{CPU_THREAD_PREFIX}{platform.machine()}"


def list_usable_cores() -> list[int]:
    """Return the CPU cores on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return sorted(os.sched_getaffinity(0))
    return list(range(os.cpu_count() or 1))


def count_usable_cores() -> int:
    """Return the number of those cores."""
    return len(list_usable_cores())


def free_memory() -> Bytes:
    """Return the host memory that is available to new processes [B].

    Only Linux estimates it. Elsewhere all memory counts, so that no run that fits is refused.
    """
    try:
        lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return physical_memory()
    (available,) = (line for line in lines if line.startswith("MemAvailable"))
    return parse_quantity(f"{available.split()[1]} KiB", "B")
