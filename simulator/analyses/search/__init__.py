"""Which split of a plan is best: all of them tried, the best predicted exactly."""

from rehearsal.simulator.analyses.search.findings import Search
from rehearsal.simulator.analyses.search.machines import Machines, search_machines
from rehearsal.simulator.analyses.search.searching import search

__all__ = ["Machines", "Search", "search", "search_machines"]
