"""Decide whether a plan fits in GPU memory, allowing for the prediction error.

A predicted peak implies an interval of measured peaks. The verdict is "yes" if the capacity is
above that interval, "no" if it is below, and "close" otherwise.

Source: all measured peaks in `calibration/published`, weighted by publication.
"""

from __future__ import annotations

from typing import Literal

from rehearsal.simulator.prediction.memory.breakdown import MemoryBreakdown
from rehearsal.topologies.units import Bytes, Ratio

FitVerdict = Literal["yes", "close", "no"]

PEAK_ERROR: tuple[Ratio, Ratio] = (0.91, 1.16)
"""5 % and 95 % quantiles of measured ÷ predicted peaks."""


def peak_interval(memory: MemoryBreakdown) -> tuple[Bytes, Bytes]:
    """Return the 90 % prediction interval of the peak GPU memory that a run would measure [B].

    The allocator releases cached blocks before it raises OOM, so a run may need only its tensors,
    CUDA context and libraries.
    """
    low, high = PEAK_ERROR
    min_required = memory.allocated + memory.overhead
    return min(low * memory.total, min_required), high * memory.total


def fit_verdict(memory: MemoryBreakdown, capacity: Bytes) -> FitVerdict:
    """Return "yes", "close" or "no": whether the predicted peak memory fits in `capacity`."""
    low, high = peak_interval(memory)
    if high <= capacity:
        return "yes"
    return "close" if low <= capacity else "no"
