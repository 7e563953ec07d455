"""Attribute the time and memory difference between two plans to their keys."""

from rehearsal.simulator.analyses.comparing.attribution import compare
from rehearsal.simulator.analyses.comparing.comparison import Comparison

__all__ = ["Comparison", "compare"]
