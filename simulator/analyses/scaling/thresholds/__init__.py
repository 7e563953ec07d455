"""Thresholds: the value of a numeric key at which the answer of a sweep or search changes.

Start with `finder.py`, which chooses one of the `conditions.py` for a sweep. `curve.py` solves for
the edge of that condition by predicting between the swept values. `record.py` holds the result, and
`labels.py` names it.
"""
