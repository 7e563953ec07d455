"""How sure a prediction is: intervals of times, ranges of ratios, and the budget.

Start with `unknowns.toml`, the table of what a plan leaves open. `shifts.py` finds how far each
row moves a prediction, and `formula.py` derives every range from those shifts.
"""
