"""The lines above a sweep's table, as findings whose figures are in its rows.

Start with `question.py`, which decides what a sweep asks. `thresholds.py`, `curves.py`, `sizes.py`,
`layouts.py` and `best_row.py` each answer one question. `pairs.py` compares two rows for all of
them, and `reasons.py` finds the figure that explains an answer.
"""
