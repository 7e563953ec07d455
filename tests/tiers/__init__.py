"""Divide the test cases into tiers by their measured cost.

Start with `assignment.py`, which has the rules and budgets. `selection.py` applies them to a run of
pytest, and `measuring.py` writes the costs.
"""
