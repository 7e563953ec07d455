"""Predicted memory next to a measurement of the same quantity."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.units import Bytes, format_memory


class MemoryComparison(NamedTuple):
    """Predicted and measured memory of one rank [B]."""

    predicted: Bytes
    measured: Bytes

    @property
    def error(self) -> float:
        """Relative error, `predicted / measured - 1`."""
        return self.predicted / self.measured - 1

    def to_json(self) -> dict[str, float]:
        """Return the comparison as JSON-serializable data."""
        return {
            "predicted_bytes": self.predicted,
            "measured_bytes": self.measured,
            "error": self.error,
        }

    def __str__(self) -> str:
        """Format the predicted, measured and error columns of the report."""
        predicted, measured = map(format_memory, self)
        return f"{predicted:>12}{measured:>12}{100 * self.error:>+8.1f} %"


def compare_allocator_peaks(
    predicted: MemoryBreakdown, allocated: Bytes | None, reserved: Bytes | None
) -> dict[str, MemoryComparison]:
    """Pair each measured peak of torch's allocator with its prediction.

    Neither includes the CUDA context and the libraries, which the predicted total does.

    Args:
        allocated: `max_memory_allocated`, which counts only tensors.
        reserved: `max_memory_reserved`, which also counts the allocator's cache.
    """
    pairs = {
        "allocated": (predicted.allocated, allocated),
        "reserved": (predicted.reserved, reserved),
    }
    return {name: MemoryComparison(ours, peak) for name, (ours, peak) in pairs.items() if peak}
