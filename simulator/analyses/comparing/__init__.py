"""Attribute the time and memory difference between two plans to their keys.

Start with `attribution.py`, which predicts subsets of the changes and splits the difference with
`shapley.py`. `comparison.py` is the result. `comparison_report.py` and `comparison_plot.py` present
the figures in `comparison_data.py`. `entry_point.py` has `compare`, which for a list of plans
returns the result in `comparison_study.py`.
"""

from rehearsal.simulator.analyses.comparing.comparison import Comparison
from rehearsal.simulator.analyses.comparing.entry_point import compare

__all__ = ["Comparison", "compare"]
