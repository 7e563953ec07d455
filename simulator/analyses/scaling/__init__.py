"""Scaling sweeps: predictions over ranges of plan keys, and the scaling limit.

Start with `entry_point.py`. `sweep.py` predicts the points of one plan, `multi_plan_scaling.py`
those of several, and `collective_sweep.py` those of collective benchmarks. `sweep_axes.py` arranges
the points as a grid, from which `sweep_view.py` derives the table, the `conclusion.py` and the plot
(`sweep_plot.py`). Curves of several kinds of parallelism have their conclusion in
`layout_curves.py`. `thresholds/` finds the values at which the answer changes.
"""

from rehearsal.simulator.analyses.scaling.collective_result import CollectiveScaling
from rehearsal.simulator.analyses.scaling.entry_point import scale
from rehearsal.simulator.analyses.scaling.multi_plan_scaling import ScalingStudy
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling

__all__ = ["CollectiveScaling", "Scaling", "ScalingStudy", "scale"]
