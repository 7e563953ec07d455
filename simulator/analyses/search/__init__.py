"""Search for the best parallel layout of a job; see `searching.py`."""

from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.machines import Machines, search_machines
from rehearsal.simulator.analyses.search.searching import search

__all__ = ["Machines", "Search", "search", "search_machines"]
