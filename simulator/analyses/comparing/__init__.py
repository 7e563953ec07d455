"""What makes two plans differ in time and memory, difference by difference."""

from rehearsal.simulator.analyses.comparing.comparing import compare
from rehearsal.simulator.analyses.comparing.comparison import Comparison

__all__ = ["Comparison", "compare"]
