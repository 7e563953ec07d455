"""Search for the best parallel layout of a model on a cluster."""

from rehearsal.simulator.analyses.search.entry_point import search
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.search_result import Search

__all__ = ["HardwareSearch", "Search", "search"]
