"""An interactive notebook panel that predicts a plan again on each change.

Start with `explorer`, the entry point. `panel` builds the widgets for the keys in `controls`. An
edit passes through `plan_edits` and `suggested_settings`, `figures` predicts the new plan, and
`panel_html` renders it next to the baseline.
"""

from rehearsal.simulator.analyses.exploring.explorer import Explorer, explore

__all__ = ["Explorer", "explore"]
