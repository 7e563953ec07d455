"""The limits on the rate of one kind of memory-bound kernel."""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.units import Count, Ratio


class MemoryPassRate(NamedTuple):
    """The limits of a kernel that is slower than a streaming kernel.

    Fields:
        efficiency: Fraction of the memory bandwidth that it can reach.
        cycles: Clock cycles of one SM per element. This limit does not rise with the bandwidth.
        is_16_bit_only: Whether a faster kernel runs in fp32.
        serial_cycles: Further clock cycles for each of a pass's `serial_elements`.
    """

    efficiency: Ratio = 1.0
    cycles: Count = 0.0
    is_16_bit_only: bool = False
    serial_cycles: Count = 0.0
