"""Thresholds: the value of a numeric key at which the answer of a sweep or search changes.

Start with `finder`, which chooses one of the `conditions` for a sweep. `curve` solves for the edge
of that condition by predicting between the swept values. `record` holds the result, and `wording`
states it.
"""
