"""Plots of a prediction: time and memory breakdown, timeline and network.

Every function returns a matplotlib `Figure`. Given a path, it also saves the figure as PNG, or as
SVG with selectable text. The functions use neither pyplot nor global state, and the same result
always gives the same bytes.

Start with `style.py`, which all plots share. `breakdown.py` and `network_plot.py` each draw one
kind of figure. `timeline.py` chooses among `step_timeline.py`, `worker_panels.py` and
`rollout_timeline.py`.
"""

from rehearsal.simulator.output.plot.breakdown import plot_breakdown
from rehearsal.simulator.output.plot.network_plot import (
    NoNetwork,
    check_network,
    plot_network,
    plot_topologies,
)
from rehearsal.simulator.output.plot.style import check_format
from rehearsal.simulator.output.plot.timeline import plot_timeline

__all__ = [
    "NoNetwork",
    "check_format",
    "check_network",
    "plot_breakdown",
    "plot_network",
    "plot_timeline",
    "plot_topologies",
]
