"""An interactive notebook panel that predicts a plan again on each change.

Start with `explorer.py`, the entry point. `panel.py` builds the widgets for the keys in
`controls.py`. An edit passes through `plan_edits.py` and `suggested_settings.py`, `figures.py`
predicts the new plan, and `panel_html.py` renders it next to the baseline.
"""

from rehearsal.simulator.analyses.exploring.explorer import Explorer, explore

__all__ = ["Explorer", "explore"]
