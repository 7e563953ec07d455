"""Plots of a prediction: time and memory breakdown, timeline and network.

Every function returns a matplotlib `Figure`. Given a path, it also saves the figure as PNG, or as
SVG with selectable text. The functions use neither pyplot nor global state, and the same result
always gives the same bytes.

Start with `style.py`, which all plots share. `breakdown.py` and `network_plot.py` each draw one
kind of figure. `timeline.py` chooses among `step_timeline.py`, `worker_panels.py` and
`rollout_timeline.py`.

The package imports none of them: a curve needs neither the routing nor the workers that they load.
"""
