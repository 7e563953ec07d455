"""Attribute the time and memory difference between two plans to their keys.

Start with `attribution`, which predicts subsets of the changes and splits the difference with
`shapley`. `comparison` is the result. `comparison_report` and `comparison_plot` present the figures
in `comparison_data`.
"""

from rehearsal.simulator.analyses.comparing.attribution import compare
from rehearsal.simulator.analyses.comparing.comparison import Comparison

__all__ = ["Comparison", "compare"]
