"""Search for the best parallel layout of a model on a cluster.

Start with `entry_point`, and then `layout_search`. For each node count, `space` defines the
layouts, `layout_estimator` estimates them in closed form, and `candidate_queue` orders them by that
estimate. `layout_optimizer` simulates only the most promising ones.

`hardware_search` repeats the search for several clusters, and `split_search` divides the GPUs of an
RL job. `obstacles` explains a search that finds nothing. `search_result` is the result, and
`report` its text.
"""

from rehearsal.simulator.analyses.search.entry_point import search
from rehearsal.simulator.analyses.search.hardware_result import HardwareSearch
from rehearsal.simulator.analyses.search.search_result import Search

__all__ = ["HardwareSearch", "Search", "search"]
