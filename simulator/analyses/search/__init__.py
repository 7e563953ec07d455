"""Search for the best parallel layout of a model on a cluster.

Start with `entry_point.py`, and then `layout_search.py`. For each node count, `space.py` defines
the layouts, `layout_estimator.py` estimates them in closed form, and `candidate_queue.py` orders
them by that estimate. `layout_optimizer.py` simulates only the most promising ones.

On unequal nodes, `mixed_estimator.py` gives the estimates, and `fastest_type.py` repeats the search
on the fastest GPUs alone.

`hardware_search.py` repeats the search for several clusters, and `split_search.py` divides the GPUs
of an RL job. `obstacles.py` explains a search that finds nothing. `search_result.py` is the result,
and `report.py` its answer, with the findings of `conclusion.py`.
"""

from rehearsal.simulator.analyses.search.entry_point import search
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.search_result import Search

__all__ = ["HardwareSearch", "Search", "search"]
