"""Detect CPU load from other processes, which would disturb a measurement."""

from __future__ import annotations

import time
from pathlib import Path

from rehearsal.units import Seconds

_SAMPLE_TIME: Seconds = 0.5
_BUSY_FRACTION = 0.2  # of all cores


def check_cpu_load() -> str:
    """Return a warning if other processes use the CPUs now, or else an empty string.

    The load average is unsuitable: it lags by a minute, so it includes a calibration that has just
    ended. A system without `/proc` therefore gets no warning.
    """
    try:
        start_ticks = _ticks()
    except OSError:
        return ""
    time.sleep(_SAMPLE_TIME)
    idle_ticks, total_ticks = (
        end - start for end, start in zip(_ticks(), start_ticks, strict=True)
    )
    busy_fraction = 1 - idle_ticks / total_ticks if total_ticks else 0.0
    if busy_fraction < _BUSY_FRACTION:
        return ""
    return f"this machine is busy: other processes use {100 * busy_fraction:.0f} % of its CPUs"


def _ticks() -> tuple[int, int]:
    """Return the idle and total clock ticks of all cores since boot (proc(5))."""
    line = Path("/proc/stat").read_text(encoding="utf-8").partition("\n")[0]
    ticks = [int(column) for column in line.split()[1:9]]
    # Waiting for I/O counts as idle.
    return ticks[3] + ticks[4], sum(ticks)
