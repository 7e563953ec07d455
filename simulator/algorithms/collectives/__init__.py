"""Collective algorithms: the cost and the message schedule of each.

An algorithm has a closed form from `formulas/`, for the ideal switch, and a list of rounds, which
are routed on a graph and which real runs execute. Start with `algorithm_registry.py`, which lists
all algorithms. `rounds.py` defines a schedule, and `rings.py` has the simplest ones.
"""

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions

__all__ = ["COLLECTIVE_ALGORITHMS", "CollectiveOptions", "CollectivePattern"]
