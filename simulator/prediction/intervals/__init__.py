"""Prediction intervals for step times, based on the errors of similar runs.

Start with `published.py`, which composes an interval from the stored errors of the job's kind
(`kinds.py`). The modules that end in `_range` widen it for what nobody has measured,
`calibrated_interval.py` handles a calibrated profile, and `step_time_bound.py` gives a physical
lower bound.
"""
