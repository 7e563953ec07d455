"""Scaling sweeps: predictions over ranges of plan keys, and the scaling limit.

Start with `entry_point.py`. `sweep.py` predicts the points of one plan, `multi_plan_scaling.py`
those of several, and `collective_sweep.py` those of collective benchmarks. `sweep_axes.py` arranges
the points as a grid, from which `sweep_view.py` derives the table, the lines above it (`answers/`)
and the plot (`sweep_plot.py`). `sweep_findings.py`, `scaling_findings.py` and `next_steps.py` have
the findings below the table. `thresholds/` finds the values at which the answer changes.
"""

from rehearsal.simulator.analyses.scaling.collective_result import CollectiveScaling
from rehearsal.simulator.analyses.scaling.entry_point import scale
from rehearsal.simulator.analyses.scaling.multi_plan_scaling import ScalingStudy
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling

__all__ = ["CollectiveScaling", "Scaling", "ScalingStudy", "scale"]
