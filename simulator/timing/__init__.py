"""Time estimates for the kernels and messages of each op on a cluster.

Start with `CostModel` in `cost_model.py`, which returns the `OpTiming` of `op_timing.py`. Kernels
go to `kernel_times/`. A message gets its group's links from `group_placement.py` and its algorithm
from `algorithm_selection.py`, and `collective_estimates.py` times it. `plan_profile.py` assembles
the constants for all of them.
"""
