"""Set up and record the environment of measurements on this machine."""

from __future__ import annotations

import ctypes
import os
import platform
from datetime import UTC, datetime

import torch

from rehearsal.calibration.devices import get_device
from rehearsal.units import parse_quantity

_MMAP_THRESHOLD = -3  # parameter numbers from mallopt(3)
_TRIM_THRESHOLD = -1
_MAX_MMAP_THRESHOLD = int(parse_quantity("32 MiB", "B"))  # glibc's limit
_NEVER_TRIM = 2**31 - 1


def reduce_timing_noise() -> None:
    """Use one thread, and stop malloc from returning memory to the system.

    Otherwise the kernel zeroes fresh pages at a rate that depends on the sizes of unrelated
    allocations.
    """
    torch.set_num_threads(1)
    try:
        libc = ctypes.CDLL("libc.so.6")
        libc.mallopt(_MMAP_THRESHOLD, _MAX_MMAP_THRESHOLD)
        libc.mallopt(_TRIM_THRESHOLD, _NEVER_TRIM)
    except (OSError, AttributeError):  # not glibc
        return


def today() -> str:
    """Return today's UTC date in ISO format."""
    return datetime.now(UTC).date().isoformat()


def describe_environment(device: str) -> dict[str, str]:
    """Return the date, hardware, library versions and load of this machine."""
    environment = {
        "date": today(),
        "processor": _cpu_name(),
        "cores": str(os.cpu_count()),
        "load": " ".join(f"{average:.2f}" for average in os.getloadavg()),
        "python": platform.python_version(),
        **get_device(device).versions(),
        "threads": str(torch.get_num_threads()),
    }
    if device == "cuda":
        environment["gpu"] = get_device(device).name()
    return environment


def _cpu_name() -> str:
    try:
        with open("/proc/cpuinfo", encoding="utf-8") as file:  # noqa: PTH123 - a fixed procfs path
            names = [line for line in file if line.startswith("model name")]
    except OSError:
        names = []
    return names[0].partition(":")[2].strip() if names else platform.processor()
