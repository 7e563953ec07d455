"""Fit the ends of the table of unknowns: `python -m tools.fitting.unknowns`.

`tables/` has published runs to which no predicted time is fitted. `runs.py` predicts them,
`pairs.py` finds their ratios, `observations.py` turns both into arrays, `fit.py` chooses the ends,
and `scores.py` checks them on sources that were left out.
"""
